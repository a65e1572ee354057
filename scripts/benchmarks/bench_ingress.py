"""Measures the proxy beside HAProxy, nginx, Caddy and Traefik. It needs root and takes about three minutes.

  throughput  requests per second and CPU time per request, for HTTP/1.1 and HTTP/2 over TLS, from h2load
  memory      proportional set size (PSS) with many routes, and idle TLS connections that each made one request
  hop         the median latency that a service address adds on one node, compared with a direct connection
  shipped     all processes of a real cluster with its access log on, to a local replica and through the tunnel; HAProxy logs to a file

The backend is nginx with a fixed response. The proxy gets half of the CPUs; the load and the backend share the others. Rounds
are interleaved, and figures are their medians. Everything runs in a new network namespace that has only a loopback interface.

The other parts run `proxy_bench`, which is the proxy without an agent. Both programs are built, unless OPTIMUS_BIN names their directory.

The peers must be in PATH. Debian has haproxy, nginx-light and nghttp2-client (h2load); conda-forge has caddy and traefik.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import resource
import select
import shutil
import signal
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ingress_cluster import cluster
from ingress_peers import BACKEND_PORT, HTTPS_PORT, LISTEN, PROXIES, ROOT, Setup, backend, haproxy, host, pinned

# Set in the environment once the script has entered its own network namespace.
ISOLATED = "OPTIMUS_BENCH_ISOLATED"
START_TIMEOUT = 60
# Connections that a server needs besides the idle ones: those of the load, and upstream connections.
SPARE_CONNECTIONS = 2048
# Both protocols have 64 requests in flight.
PROTOCOLS = {"HTTP/1.1": ["--h1", "--clients=64"], "HTTP/2": ["--clients=8", "--max-concurrent-streams=8"]}
# Requests per second, below the limit of the access log.
LOGGED_RATE = 4000
# Seconds until a line of the access log is in the history.
LOG_DELAY = 3
CPUS = sorted(os.sched_getaffinity(0))
PROXY_CPUS, LOAD_CPUS = CPUS[: len(CPUS) // 2] or CPUS, CPUS[len(CPUS) // 2 :]

# The metric, its unit, the proxy and the value.
Sample = tuple[str, str, str, float]


@dataclass(frozen=True)
class Server:
    pid: int
    dir: Path

    def pids(self) -> list[int]:
        """Returns the server's process and its workers."""
        workers = subprocess.run(["pgrep", "-P", str(self.pid)], capture_output=True, text=True).stdout
        return [self.pid, *map(int, workers.split())]

    def memory_mb(self) -> float:
        lines = [line for pid in self.pids() for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
        return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def cpu_seconds(pids: list[int]) -> float:
    stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def request(connection: socket.socket, route: int = 0) -> None:
    """Sends one HTTP/1.1 request and checks the response. The connection stays open."""
    connection.sendall(f"GET / HTTP/1.1\r\nHost: {host(route)}\r\n\r\n".encode())
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        if (response.status, response.read()) != (200, b"ok"):
            raise ConnectionError(f"unexpected response with status {response.status} for {host(route)}")


class Bench:
    """The certificate and the servers of one run."""

    def __init__(self, work: Path, options: argparse.Namespace) -> None:
        self.work, self.options = work, options
        create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -keyout key.pem -out cert.pem"
        names = ["-subj", "/CN=bench.test", "-addext", "subjectAltName=DNS:*.bench.test"]
        subprocess.run([*create.split(), *names], cwd=work, check=True, capture_output=True)
        self.tls = ssl.create_default_context(cafile=work / "cert.pem")

    def open_tls(self, route: int) -> ssl.SSLSocket:
        """Opens a connection to the running proxy and makes one request on it."""
        connection = self.tls.wrap_socket(socket.create_connection(("127.0.0.1", HTTPS_PORT), 30), server_hostname=host(route))
        request(connection, route)
        return connection

    @contextlib.contextmanager
    def serve(self, configure: Callable[[Setup], list[str]], routes: int, cpus: list[int], probe: Callable[[], None]) -> Iterator[Server]:
        """Runs a server from the moment that `probe` succeeds until the block ends."""
        directory = Path(tempfile.mkdtemp(dir=self.work))
        for name in ("cert.pem", "key.pem"):
            shutil.copy(self.work / name, directory)
        command = configure(Setup(directory, routes, self.options.connections + SPARE_CONNECTIONS, len(cpus)))
        environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        with open(directory / "log", "w") as log:
            process = subprocess.Popen(pinned(cpus, command), env=environment, stdout=log, stderr=log, start_new_session=True)
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while True:
                try:
                    probe()
                    break
                except OSError as error:
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise SystemExit(f"bench: {command[0]} did not start: {error}\n{(directory / 'log').read_text()}") from error
                    time.sleep(0.05)
            yield Server(process.pid, directory)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def proxy(self, name: str, routes: int) -> contextlib.AbstractContextManager[Server]:
        return self.serve(PROXIES[name], routes, PROXY_CPUS, lambda: self.open_tls(routes - 1).close())

    def backend(self) -> contextlib.AbstractContextManager[Server]:
        return self.serve(backend, self.options.routes, LOAD_CPUS, lambda: socket.create_connection(("127.0.0.1", BACKEND_PORT)).close())


def h2load(protocol: str, amount: str, route: int = 0) -> int:
    """Runs the load and returns the number of responses. Any failed request ends the benchmark."""
    command = ["h2load", *PROTOCOLS[protocol], *amount.split(), "--tls13-ciphers=TLS_AES_128_GCM_SHA256", f"--connect-to={LISTEN}"]
    output = subprocess.run(pinned(LOAD_CPUS, [*command, f"https://{host(route)}/"]), capture_output=True, text=True, check=True).stdout
    counts = re.search(r"([1-9]\d*) succeeded, 0 failed, 0 errored, 0 timeout", output)
    if not counts or f"Application protocol: {'h2' if protocol == 'HTTP/2' else 'http/1.1'}" not in output:
        raise SystemExit(f"bench: requests failed or did not use {protocol}:\n{output}")
    return int(counts[1])


def throughput(bench: Bench) -> Iterator[Sample]:
    names, seconds = bench.options.proxies, bench.options.seconds
    for run in range(bench.options.runs):
        # Each round starts with another proxy, so that none always follows the same one.
        for name in names[run % len(names) :] + names[: run % len(names)]:
            with bench.proxy(name, 1) as server:
                for protocol in PROTOCOLS:
                    h2load(protocol, "--requests=1000")  # opens the upstream connections
                    before = cpu_seconds(server.pids())
                    requests = h2load(protocol, f"--duration={seconds}")
                    yield f"{protocol} over TLS, CPU per request", "µs", name, (cpu_seconds(server.pids()) - before) / requests * 1e6
                    yield f"{protocol} over TLS, throughput", "requests/s", name, requests / seconds


def logged_load(bench: Bench, name: str, pids: list[int], path: str, route: int) -> Iterator[Sample]:
    """Measures the highest rate, and one at which Optimus logs every request. The CPU time includes the storing of the last lines."""
    seconds = bench.options.seconds
    for protocol, rate in (("HTTP/1.1", 0), ("HTTP/2", 0), ("HTTP/1.1", LOGGED_RATE)):
        h2load(protocol, "--requests=1000", route)
        time.sleep(LOG_DELAY)
        before = cpu_seconds(pids)
        requests = h2load(protocol, f"--duration={seconds}" + (f" --rps={rate / 64}" if rate else ""), route)
        time.sleep(LOG_DELAY)
        metric = f"shipped, {path}, {protocol}" + (f" at {rate:,}/s" if rate else "")
        yield f"{metric}, CPU per request", "µs", name, (cpu_seconds(pids) - before) / requests * 1e6
        if not rate:
            yield f"{metric}, throughput", "requests/s", name, requests / seconds


def shipped(bench: Bench) -> Iterator[Sample]:
    for run in range(bench.options.runs):
        if "haproxy" in bench.options.proxies:
            with bench.serve(partial(haproxy, logs=True), 1, PROXY_CPUS, lambda: bench.open_tls(0).close()) as server:
                yield from logged_load(bench, "haproxy", server.pids(), "local", 0)
        if "optimus" in bench.options.proxies:
            directory = bench.work / f"cluster-{run}"
            directory.mkdir()
            with cluster(directory, PROXY_CPUS, LOAD_CPUS, lambda: bench.open_tls(1).close()) as pids:
                for route, path in enumerate(["local", "tunnel"]):
                    yield from logged_load(bench, "optimus", pids, path, route)


def memory(bench: Bench) -> Iterator[Sample]:
    routes, count = bench.options.routes, bench.options.connections
    for name in bench.options.proxies:
        with bench.proxy(name, routes) as server, contextlib.ExitStack() as stack, ThreadPoolExecutor(4) as pool:
            yield f"memory, {routes:,} routes", "MB", name, server.memory_mb()
            closed = select.poll()
            for connection in pool.map(bench.open_tls, (number % routes for number in range(count))):
                closed.register(stack.enter_context(connection), select.POLLRDHUP)
            time.sleep(1)  # lets the proxy release the buffers of the last requests
            used = server.memory_mb()
            if lost := closed.poll(0):
                raise SystemExit(f"bench: {name} closed {len(lost)} idle connections before its memory was measured")
            yield f"memory, {routes:,} routes and {count:,} idle connections", "MB", name, used


def hop(bench: Bench) -> Iterator[Sample]:
    if "optimus" not in bench.options.proxies:
        return
    with bench.proxy("optimus", 1) as server:
        file, deadline = server.dir / "service-address", time.monotonic() + START_TIMEOUT
        while not (file.exists() and file.read_text()):
            if time.monotonic() > deadline:
                raise SystemExit(f"bench: the proxy reported no service address:\n{(server.dir / 'log').read_text()}")
            time.sleep(0.01)
        ip, port = file.read_text().split(":")
        addresses = [("127.0.0.1", BACKEND_PORT), (ip, int(port))]
        for kind, reuse in (("open connection", True), ("new connection", False)):
            direct, proxied = median_latencies(addresses, reuse, bench.options.samples)
            yield f"service hop, {kind}, added at p50", "µs", "optimus", proxied - direct


def median_latencies(addresses: list[tuple[str, int]], reuse: bool, samples: int) -> list[float]:
    """Returns the median time of a request to each address in microseconds. The addresses take turns."""
    times: list[list[float]] = [[] for _ in addresses]
    with contextlib.ExitStack() as stack:
        kept = [stack.enter_context(socket.create_connection(address, 30)) for address in addresses]
        for _ in range(samples):
            for address, open_connection, taken in zip(addresses, kept, times, strict=True):
                start = time.perf_counter()
                with contextlib.nullcontext(open_connection) if reuse else socket.create_connection(address, 30) as connection:
                    request(connection)
                    taken.append((time.perf_counter() - start) * 1e6)
    return [statistics.median(taken) for taken in times]


def report(samples: list[Sample], names: list[str], as_json: bool) -> None:
    rows: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for metric, unit, name, value in samples:
        rows[metric, unit][name].append(value)
    if not as_json:
        print(f"| metric | unit | {' | '.join(names)} |\n|---|---|{'---|' * len(names)}")
    for (metric, unit), values in rows.items():
        medians = {name: round(statistics.median(figures), 1) for name, figures in values.items()}
        if not as_json:
            print(f"| {metric} | {unit} | " + " | ".join(f"{medians[name]:,}" if name in medians else "" for name in names) + " |")
            continue
        ours = medians.pop("optimus", None)
        row = {"bench": "ingress", "metric": metric, "unit": unit, "ours": ours}
        if not medians:
            print(json.dumps(row))
        for name, peer in medians.items():
            print(json.dumps(row | {"peer": peer, "peer_name": name, "ratio": round(ours / peer, 4) if ours and peer else None}))


PARTS = {"throughput": throughput, "shipped": shipped, "memory": memory, "hop": hop}


def parse(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("scripts/bench ingress", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--proxies", nargs="+", choices=PROXIES, default=list(PROXIES))
    parser.add_argument("--runs", type=int, default=3, help="throughput: number of rounds")
    parser.add_argument("--seconds", type=int, default=3, help="throughput: length of each measurement")
    parser.add_argument("--routes", type=int, default=1000, help="memory: number of routes")
    parser.add_argument("--connections", type=int, default=10_000, help="memory: number of idle connections")
    parser.add_argument("--samples", type=int, default=2000, help="hop: number of requests")
    return parser.parse_args(argv)


def prepare(options: argparse.Namespace) -> None:
    """Checks the requirements and builds the proxy. The build may need the network, so this runs outside the namespace."""
    if os.geteuid() != 0:
        raise SystemExit("bench: needs root, for a network namespace and service addresses")
    programs = {"h2load", "ip", "nginx", "openssl", "pgrep", "taskset", "unshare", *options.proxies} - {"optimus"}
    if missing := sorted(program for program in programs if not shutil.which(program)):
        raise SystemExit(f"bench: not in PATH: {', '.join(missing)}; see `scripts/bench ingress --help`")
    files, needed = resource.getrlimit(resource.RLIMIT_NOFILE)[1], options.connections + options.routes + SPARE_CONNECTIONS
    if files < needed:
        raise SystemExit(f"bench: needs {needed} open files, but the limit is {files}; raise it or lower --connections")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    if "optimus" not in options.proxies:
        return
    if "shipped" in options.parts and "OPTIMUS_BIN" not in os.environ:
        subprocess.run("cargo build --profile bench-fast --bin optimus".split(), cwd=ROOT, check=True)
    if options.parts != ["shipped"] and "OPTIMUS_BIN" not in os.environ:
        subprocess.run("cargo build --profile bench-fast --bin proxy_bench".split(), cwd=ROOT, check=True)


def main(argv: list[str]) -> None:
    options = parse(argv)
    if ISOLATED not in os.environ:
        prepare(options)
        os.execvpe("unshare", ["unshare", "--net", sys.executable, "-B", __file__, *argv], os.environ | {ISOLATED: "1"})
    # Exit normally on SIGTERM, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.sched_setaffinity(0, LOAD_CPUS)
    print(f"load {os.getloadavg()[0]:.1f}, {len(CPUS)} cores, kernel {os.uname().release}", file=sys.stderr)
    samples = []
    with tempfile.TemporaryDirectory(prefix="optimus-bench-") as work:
        bench = Bench(Path(work), options)
        with bench.backend():
            for part in options.parts:
                for metric, unit, name, value in PARTS[part](bench):
                    print(f"  {name}: {metric}: {value:,.1f} {unit}", file=sys.stderr, flush=True)
                    samples.append((metric, unit, name, value))
    report(samples, options.proxies, options.json)


if __name__ == "__main__":
    main(sys.argv[1:])
