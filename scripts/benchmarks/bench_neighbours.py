"""Measures a site's p99 latency on an idle host and beside a build that uses every core. As root.

usage: scripts/bench neighbours [--json] [--runs 3] [--seconds 10]

The peer is the same site in a Docker container, beside `docker build`. Both sides use their default settings.
"""
import argparse
import http.client
import json
import os
import socket
import statistics
import subprocess
import time
import urllib.parse
from collections.abc import Callable
from pathlib import Path

import bench_builds
import bench_edits

REQUESTS_PER_SECOND = 50
START_TIMEOUT_S = 120
# Each request computes for about a millisecond or two, as a small page does.
SITE = """import http.server, os
class Page(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    def do_GET(self):
        body = str(sum(n * n for n in range(30_000))).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("0.0.0.0", int(os.environ["PORT"])), Page).serve_forever()
"""
# `burn.py SECONDS RUN` keeps two processes busy for each core, as a parallel compiler does. RUN defeats the caches.
BURN = """import os, sys, time
end = time.monotonic() + float(sys.argv[1])
for _ in range(2 * os.cpu_count()):
    if os.fork() == 0:
        while time.monotonic() < end: pass
        os._exit(0)
for _ in range(2 * os.cpu_count()): os.wait()
"""


def p99_ms(port: int, host: str, seconds: float) -> float:
    """Sends requests at a fixed rate over one connection."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    began, latencies = time.monotonic(), []
    for number in range(round(seconds * REQUESTS_PER_SECOND)):
        time.sleep(max(0, began + number / REQUESTS_PER_SECOND - time.monotonic()))
        sent = time.monotonic()
        connection.request("GET", "/", headers={"Host": host})
        response = connection.getresponse()
        response.read()
        if response.status != http.HTTPStatus.OK:
            raise SystemExit(f"bench: the site returned status {response.status}")
        latencies.append((time.monotonic() - sent) * 1000)
    connection.close()
    return statistics.quantiles(latencies, n=100)[98]


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"bench: gave up waiting for {what}")
        time.sleep(0.1)


def is_burning() -> bool:
    return subprocess.run(["pgrep", "-f", r"^\S*python3 burn\.py"], capture_output=True).returncode == 0


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def idle_and_busy(port: int, host: str, seconds: float, build: list[str], env: dict[str, str]) -> tuple[float, float]:
    idle = p99_ms(port, host, seconds)
    with subprocess.Popen(build, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        wait_until("the build", is_burning)
        busy = p99_ms(port, host, seconds)
        if not is_burning():
            raise SystemExit("bench: the build ended before the requests")
    if process.returncode:
        raise SystemExit(f"bench: {' '.join(build)} failed")
    return idle, busy


def write_project(folder: Path, files: dict[str, str]) -> str:
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(text)
    return str(folder)


def measure(runs: int, seconds: float) -> dict[str, list[tuple[float, float]]]:
    figures: dict[str, list[tuple[float, float]]] = {"Optimus": [], "Docker": []}
    with bench_builds.Cluster() as cluster, bench_edits.docker(Path(cluster.dir)) as engine:
        root, port = Path(cluster.dir), bench_builds.free_port(socket.SOCK_STREAM)
        site = write_project(root / "site", {"web.py": SITE, "Procfile": "web: python3 web.py\n", "requirements.txt": ""})
        url = urllib.parse.urlsplit(cluster.run("deploy", site).split()[-1])
        bench_edits.shell(f"docker run -d --network host -e PORT={port} -v {site}:/site base python3 /site/web.py", root, engine)
        wait_until("the container", lambda: is_listening(port))
        for run in range(runs):
            step = f"python3 burn.py {seconds + 3} {run}"
            project = f'name = "busy"\nrun = "sleep 3600"\nupdate.min_ready = "100ms"\nbuild.steps = ["{step}"]\n'
            ours = write_project(root / "busy", {"burn.py": BURN, "optimus.toml": project})
            deploy = [bench_builds.BIN + "/optimus", "deploy", ours]
            figures["Optimus"].append(idle_and_busy(url.port or 80, url.netloc, seconds, deploy, cluster.env))
            theirs = write_project(root / "image", {"burn.py": BURN, "Dockerfile": f"FROM base\nCOPY burn.py .\nRUN {step}\n"})
            figures["Docker"].append(idle_and_busy(port, "localhost", seconds, ["docker", "build", "--network", "host", theirs], engine))
    return figures


def main(argv: list[str], build: Callable[[], None]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="the length of one measurement")
    args = parser.parse_args(argv)
    if os.geteuid() != 0:
        raise SystemExit("bench: needs root, as agents that build do")
    build()
    figures = measure(args.runs, args.seconds)
    if not args.json:
        print("| | p99, idle | p99, beside the build | ratio |\n|---|---|---|---|")
    for name, pairs in figures.items():
        idle, busy = map(statistics.median, zip(*pairs, strict=True))
        if args.json:
            row = {"bench": "neighbours", "metric": f"{name}, p99", "unit": "ms"}
            print(json.dumps(row | {"idle": round(idle, 2), "busy": round(busy, 2)}))
        else:
            print(f"| {name} | {idle:.1f} ms | {busy:.1f} ms | {busy / idle:.2f} |")
