"""Faulty and healthy programs for the diagnosis tests. The first argument selects a function below."""

import os
import socket
import sys
import time

MIB = 1 << 20


def log(text):
    print(text, flush=True)


def allocate(mib):
    return bytearray(b"x") * int(mib * MIB)


def burn(seconds):
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass


def idle():
    while True:
        time.sleep(60)


def serve(status=lambda path: 200, port=None):
    server = socket.create_server(("127.0.0.1", port or int(os.environ["PORT"])))
    while True:
        client, _ = server.accept()
        with client:
            try:
                request = client.recv(4096).split()
                if request:
                    client.sendall(b"HTTP/1.0 %d X\r\nContent-Length: 0\r\n\r\n" % status(request[1].decode()))
            except OSError:
                pass


def use_first_core():
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})


def web():
    serve(lambda path: {"/healthz": 200, "/admin": 401}.get(path, 404))


def busy():
    while True:
        burn(0.003)
        time.sleep(0.1)


def noisy_logs():
    while True:
        log("ERROR request failed: connection refused")
        log("error: user not found; invalid configuration of widget 7; No module named 'optional'")
        time.sleep(0.5)


def sawtooth():
    held = [allocate(30)]
    while True:
        for _ in range(12):
            held.append(allocate(1.5))
            time.sleep(1)
        del held[1:]


def warm_cache():
    held = []
    for _ in range(10):
        held.append(allocate(4.5))
        time.sleep(0.5)
    idle()


def many_files():
    held = [os.open("/dev/null", os.O_RDONLY) for _ in range(500)]
    log(f"opened {len(held)} files")
    idle()


def oom():
    allocate(200)


def child_oom():
    while True:
        if os.fork() == 0:
            oom()
            os._exit(0)
        os.wait()
        time.sleep(5)


def leak(initial_mib, mib_per_second):
    held = [allocate(float(initial_mib))]
    while True:
        held.append(allocate(float(mib_per_second) / 2))
        time.sleep(0.5)


def spin():
    burn(3600)


def hog():
    use_first_core()
    spin()


def slow_handler(core="any"):
    if core == "first":
        use_first_core()
    serve(lambda path: burn(0.15) or 200)


def read_variable():
    log(len(os.environ["DATABASE_URL"]))


def check_mode():
    if os.environ["MODE"] != "fast":
        sys.exit(2)
    web()


def import_module():
    __import__("flask_that_is_not_installed")


def ignore_port():
    unused = socket.create_server(("127.0.0.1", 0))
    log(f"listening on {unused.getsockname()}")
    idle()


def bind_twice():
    with socket.create_server(("127.0.0.1", int(os.environ["PORT"]))):
        web()


def not_http():
    server = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
    while True:
        client, _ = server.accept()
        with client:
            client.recv(4096)
            client.sendall(b"-ERR unknown command\r\n")


def slow_start():
    for shard in range(240):
        log(f"loading shard {shard}")
        time.sleep(1)
    web()


def connect():
    # A socket that is bound but not listening refuses connections, like the port of a crashed database.
    database = socket.socket()
    database.bind(("127.0.0.1", 0))
    socket.create_connection(database.getsockname())


def unavailable():
    serve(lambda path: 503)


def fill(variable):
    with open(os.path.join(os.environ[variable], "data"), "wb") as file:
        for _ in range(4):
            file.write(allocate(1))
    idle()


def write_to_full_device():
    os.write(os.open("/dev/full", os.O_WRONLY), b"x")


def start_threads():
    import _thread

    while True:
        _thread.start_new_thread(idle, ())


def fork_workers():
    while True:
        try:
            if os.fork() == 0:
                idle()
        except OSError as error:
            log(error)
            time.sleep(1)


def open_files(on_error):
    import resource

    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    while True:
        try:
            os.open("/dev/null", os.O_RDONLY)
        except OSError as error:
            if on_error == "exit":
                raise
            log(error)
            time.sleep(1)


def crash():
    log("starting")
    os.abort()


def hang():
    with socket.create_server(("127.0.0.1", int(os.environ["PORT"]))):
        idle()


def fail_on_node(name):
    if os.environ["OPTIMUS_NODE"] == name:
        sys.exit(1)
    idle()


globals()[sys.argv[1]](*sys.argv[2:])
