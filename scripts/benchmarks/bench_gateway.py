"""What one server's API bears: thousands of readers of its stream, and reads beside nginx. For scripts/bench stream and api.

OPTIMUS_BIN names a directory with `optimus`, `optimus-gateway-bench` and `agents-sim` to measure; unset, they are built.

usage: scripts/bench stream [--json] [--clients 10000] [--rounds 10] [--channel service/bench/dev/w-0]
       scripts/bench api [--json] [--workloads 10000] [--nodes 50] [--rounds 3] [--rate 1000] [--seconds 20]

  stream   clients with a subscription each on one server; a change is made, and each says when it heard of it. Memory of the
           server, for each client. Clients and server share the cores
  api      with that many workloads running on simulated nodes, and the key of somebody with a role in one project: reads a
           second of 64 connections beside nginx serving the same bytes over TLS, in turn; how long pages of 100 take; then
           reads and changes at a fixed rate, times counted from when each request was due
"""
import argparse, contextlib, http.client, json, os, re, shutil, ssl, statistics, subprocess, sys, time, urllib.request

import bench_nodes
from bench_nodes import ROOT, cpu_seconds, free_port, rss_mb, say, wait_for


class Server:
    def __init__(self, bin_dir):
        bench_nodes.BIN = bin_dir
        self.servers = bench_nodes.Servers(1)
        self.dir, self.env, self.bin = self.servers.dir, self.servers.env, bin_dir

    def __enter__(self):
        api, agents = free_port(), free_port(bench_nodes.socket.SOCK_DGRAM)
        log = open(self.dir + "/server.log", "w")
        args = ["server", "--data-dir", self.dir + "/server", "--api-listen", f"127.0.0.1:{api}", "--agent-listen", f"127.0.0.1:{agents}",
                "--rate-limit", "0", "--streams-per-user", "20000"]
        self.process = subprocess.Popen([self.bin + "/optimus", *args], env=self.env, stdout=log, stderr=log)
        wait_for("the server", lambda: subprocess.run([self.bin + "/optimus", "status"], env=self.env, capture_output=True).returncode == 0)
        self.context = self.dir + "/config/optimus/contexts/server.json"
        with open(self.context) as f:
            self.credentials = json.load(f)
        self.tls = ssl.create_default_context(cadata=self.credentials["ca_pem"])
        return self

    def __exit__(self, *_):
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(15)
        self.process.kill()
        shutil.rmtree(self.dir, ignore_errors=True)

    def ask(self, method, path, token, body=None):
        request = urllib.request.Request(self.credentials["url"] + path, method=method, data=None if body is None else json.dumps(body).encode())
        request.add_header("Authorization", "Bearer " + token)
        request.add_header("Content-Type", "application/json")
        with urllib.request.urlopen(request, context=self.tls, timeout=120) as answer:
            return answer.read()

    def call(self, method, path, body=None):
        return json.loads(self.ask(method, path, self.credentials["token"], body))

    def somebody(self):
        """The API key of a user with a role in the project."""
        self.call("POST", "/v1/users", dict(name="dev"))
        self.call("POST", "/v1/bindings", dict(user="dev", role="developer", project="bench"))
        return self.call("POST", "/v1/keys", dict(user="dev", label="bench"))["key"]

    def deploy(self, count):
        """Services of one copy each."""
        folder = self.dir + "/project"
        os.makedirs(folder, exist_ok=True)
        with open(folder + "/optimus.toml", "w") as f:
            f.write('project = "bench"\nname = "w-0"\nrun = "sleep 1000"\nreplicas = 1\ncpu = 0.01\nmemory = "1M"\n')
        done = subprocess.run([self.bin + "/optimus", "validate", folder, "--json"], env=self.env, capture_output=True, text=True, check=True)
        body = json.loads(done.stdout)
        spec = body["workloads"]["w-0"]
        for first in range(0, count, 250):
            body["workloads"] = {f"w-{n}": spec for n in range(first, min(first + 250, count))}
            self.call("POST", "/v1/deploy", body)


def stream(args, show):
    with Server(args.bin) as server:
        server.deploy(1)
        before = rss_mb(server.process.pid)
        path = "/v1/projects/bench/envs/dev/workloads/w-0:scale"
        command = [args.bin + "/optimus-gateway-bench", "stream", server.context, args.channel, str(args.clients), str(args.rounds), path]
        clients = subprocess.Popen([*command, '{"copies":2}', '{"copies":1}'], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        changes = []
        for line in clients.stdout:
            row = json.loads(line)
            if row["what"] == "open":
                say(f"  {args.clients} streams open after {row['seconds']:.1f} s")
                show("memory for each client", "KB", (rss_mb(server.process.pid) - before) * 1024 / args.clients)
            elif row["what"] == "change":
                changes.append(row)
            else:
                break
        for name, key, wanted in (("half of them hear of a change", "p50", None), ("99 of 100 do", "p99", "< 1, aim 0.25"), ("all do", "last", "< 1")):
            show(name, "s", statistics.median(row[key] for row in changes), None, wanted)
        show("memory for each client, after the changes", "KB", (rss_mb(server.process.pid) - before) * 1024 / args.clients, None, "<= 32, aim 10")
        clients.stdin.close()
        clients.wait(60)


def wrk(url, token, pids):
    """Requests a second, and microseconds of the CPU of `pids` for each."""
    before = sum(map(cpu_seconds, pids))
    done = subprocess.run(["wrk", "-t1", "-c64", "-d5s", "-H", "Authorization: Bearer " + token, url], capture_output=True, text=True, check=True).stdout
    cpu = sum(map(cpu_seconds, pids)) - before
    if "Non-2xx" in done:
        raise SystemExit(f"bench: errors were answered:\n{done}")
    return float(re.search(r"Requests/sec:\s*([\d.]+)", done)[1]), 1e6 * cpu / int(re.search(r"(\d+) requests in", done)[1])


@contextlib.contextmanager
def nginx(folder, body):
    """The address of these bytes behind nginx, and its workers."""
    port = free_port()
    with open(folder + "/page.json", "wb") as f:
        f.write(body)
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "1", "-subj", "/CN=localhost",
                    "-keyout", folder + "/key.pem", "-out", folder + "/cert.pem"], check=True, capture_output=True)
    with open(folder + "/nginx.conf", "w") as f:
        f.write(f"""user root; daemon off; pid {folder}/nginx.pid; error_log {folder}/nginx.log; worker_processes 2;
events {{ worker_connections 1024; }}
http {{ access_log off; default_type application/json; keepalive_requests 1000000;
  server {{ listen 127.0.0.1:{port} ssl; ssl_certificate {folder}/cert.pem; ssl_certificate_key {folder}/key.pem; root {folder}; }} }}""")
    process = subprocess.Popen(["nginx", "-e", folder + "/nginx.log", "-c", folder + "/nginx.conf"])
    children = lambda: subprocess.run(["pgrep", "-P", str(process.pid)], capture_output=True, text=True).stdout.split()
    try:
        workers = wait_for("nginx", lambda: len(found := children()) == 2 and found, patience=20)
        yield f"https://127.0.0.1:{port}/page.json", [int(pid) for pid in workers]
    finally:
        process.terminate()
        process.wait(10)


def reads(server, token, path, rounds):
    """The same bytes from the server, after log-in and roles, and from nginx, in turn: the median of each, as wrk() says it."""
    with nginx(server.dir, server.ask("GET", path, token)) as (peer, workers):
        both = [(wrk(server.credentials["url"] + path, token, [server.process.pid]), wrk(peer, token, workers)) for _ in range(rounds)]
    return [[statistics.median(run[side][figure] for run in both) for side in (0, 1)] for figure in (0, 1)]


def pages(server, token, query):
    """Milliseconds of each page of 100 workloads, through the whole list on one connection."""
    host = server.credentials["url"].removeprefix("https://")
    connection = http.client.HTTPSConnection(host, context=server.tls, timeout=120)
    took, after = [], ""
    while after is not None:
        at = time.perf_counter()
        connection.request("GET", f"/v1/workloads?page_size=100&page_token={after}{query}", headers={"Authorization": "Bearer " + token})
        answer = connection.getresponse()
        body = answer.read()
        took.append(1000 * (time.perf_counter() - at))
        if answer.status != 200:
            raise SystemExit(f"bench: a page was refused:\n{body.decode()}")
        after = json.loads(body).get("next_page_token")
    connection.close()
    return took


def at_rate(args, server, token):
    """What people and programs ask for, at a fixed rate; rows of the tool that asks."""
    one = "/v1/projects/bench/envs/dev/workloads/w-%d"
    some = [one % n for n in range(0, args.workloads, max(1, args.workloads // 500))]
    kinds = [dict(what="one workload", method="GET", paths=some, share=70),
             dict(what="its copies", method="GET", paths=[path + "/allocations" for path in some], share=14),
             dict(what="a page of 100", method="GET", paths=["/v1/workloads?page_size=100"], share=10),
             dict(what="a change of scale", method="POST", paths=[path + ":scale" for path in some], bodies=[dict(copies=2), dict(copies=1)], share=5),
             dict(what="the fleet in numbers", method="GET", paths=["/v1/fleet/summary"], share=1)]
    context = server.dir + "/bench.json"
    with open(context, "w") as f:
        json.dump(dict(server.credentials, token=token), f)
    done = subprocess.run([args.bin + "/optimus-gateway-bench", "load", context, str(args.rate), str(args.seconds)], check=True,
                          input="".join(json.dumps(kind) + "\n" for kind in kinds), stdout=subprocess.PIPE, text=True)
    return [json.loads(line) for line in done.stdout.splitlines()]


def api(args, show):
    with Server(args.bin) as server, bench_nodes.Agents(server, args.nodes) as agents:
        agents.answer()
        say(f"running {args.workloads} workloads on {args.nodes} simulated nodes")
        agents.ask(f"wait {args.nodes} connected")
        server.deploy(args.workloads)
        agents.ask(f"wait {args.workloads} running")
        wait_for("the deployments to end", lambda: server.call("GET", "/v1/fleet/summary")["deployments_running"] == 0, pause=1)
        token = server.somebody()
        for name, path, least, most in (("one workload", "/v1/projects/bench/envs/dev/workloads/w-7", "ratio 0.4, aim 0.6", "aim 20"),
                                        ("a page of 100", "/v1/workloads?page_size=100", None, None)):
            (ours, theirs), (cpu, peer_cpu) = reads(server, token, path, args.rounds)
            show(f"reads of {name}, 64 connections", "1/s", ours, theirs, least)
            show(f"CPU for {name}", "us", cpu, peer_cpu, most)
        for name, query in (("a page of 100", ""), ("a page of 100, ordered by phase", "&order_by=phase"), ("a page of 100 that are ready", "&filter=phase%3D%22ready%22")):
            took = pages(server, token, query)
            show(f"{name}, median of {len(took)}", "ms", statistics.median(took), None, "< 50")
            show(f"{name}, longest", "ms", max(took), None, "< 50")
        say(f"{args.rate} requests a second for {args.seconds} s")
        for row in at_rate(args, server, token):
            if row["what"] == "failures":
                show(f"failures at {args.rate}/s", "requests", row["requests"], None, "0")
            else:
                show(f"p99 at {args.rate}/s: {row['what']}", "ms", row["p99_ms"], None, "< 50" if row["what"] == "all" else None)


def table(rows):
    """Columns that no row fills are left out."""
    number = lambda value: "" if value is None else f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
    columns = [("metric", lambda r: r["metric"]), ("unit", lambda r: r["unit"]), ("ours", lambda r: number(r["ours"])),
               ("nginx", lambda r: number(r["peer"])), ("ratio", lambda r: number(r["ratio"])), ("wanted", lambda r: r["wanted"] or "")]
    columns = [(name, cell) for name, cell in columns if any(map(cell, rows))]
    for cells in ([name for name, _ in columns], ["---"] * len(columns), *([cell(row) for _, cell in columns] for row in rows)):
        print("| " + " | ".join(cells) + " |")


def main(argv, build):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["stream", "api"])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--clients", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, help="stream: changes (10); api: times that nginx and we take turns (3)")
    parser.add_argument("--channel", default="service/bench/dev/w-0")
    parser.add_argument("--workloads", type=int, default=10_000)
    parser.add_argument("--nodes", type=int, default=50)
    parser.add_argument("--rate", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=20)
    args = parser.parse_args(argv)
    args.rounds = args.rounds or dict(stream=10, api=3)[args.what]
    args.bin = os.environ.get("OPTIMUS_BIN")
    if not args.bin:
        build()
        args.bin = os.path.join(bench_nodes.TARGET, "bench-fast")
    if args.what == "api":
        subprocess.run([os.path.join(ROOT, "scripts/setup"), "gateway"], check=True, stdout=sys.stderr)
    with open("/proc/loadavg") as f:
        say(f"load {f.read().split()[0]}, {os.cpu_count()} cores, kernel {os.uname().release}")
    rows = []

    def show(metric, unit, ours, peer=None, wanted=None):
        row = dict(bench=args.what, metric=metric, unit=unit, ours=round(ours, 4), peer=peer and round(peer, 4), peer_name="nginx" if peer else None,
                   ratio=round(ours / peer, 3) if peer else None, wanted=wanted)
        rows.append(row)
        if args.json:
            print(json.dumps(row), flush=True)
        else:
            say(f"  {metric}: {ours:,.3f} {unit}" + (f", nginx {peer:,.3f}, ratio {ours / peer:.2f}" if peer else ""))

    {"stream": stream, "api": api}[args.what](args, show)
    if not args.json:
        table(rows)
