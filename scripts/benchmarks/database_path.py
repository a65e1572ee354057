"""Measures short queries by service name on one node, beside a direct connection and HAProxy in TCP mode.

The two peers run the same client in the database's own network namespace. The three take turns.
"""

import contextlib
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

from database_hosts import kill_users_of, output, wait_for
from database_patroni import POSTGRES
from ingress_cluster import OPTIMUS

PROJECT = f"""project = "bench"
database.db = {{ engine = "postgres", version = {POSTGRES.parent.name}, backup = false }}
database.cache = {{ engine = "redis", version = 7, backup = false }}

[service.client]
run = "sleep 9999"
cpu = "0.1..2"
env.db = "{{{{ databases.db.url }}}}"
env.cache = "{{{{ databases.cache.url }}}}"
"""
PORTS = {"db": 5432, "cache": 6379}
HAPROXY_PORT = 7000
HAPROXY = """global
  nbthread 1
listen tcp
  mode tcp
  timeout connect 5s
  timeout client 1m
  timeout server 1m
  bind 127.0.0.1:{listen}
  server database 127.0.0.1:{port}
"""
PGBENCH = f'{POSTGRES}/pgbench --no-vacuum --time=5 --protocol=prepared {{}} "$0" | sed -n "s/^tps = \\([0-9.]*\\).*/\\1/p"'
# Each load has its database, and a shell line that prints the rate for the URL in $0.
LOADS = {
    "select, 1 client": ("db", PGBENCH.format("--select-only --client=1")),
    "select, 8 clients": ("db", PGBENCH.format("--select-only --client=8")),
    "TPC-B, 8 clients": ("db", PGBENCH.format("--client=8")),
    "Redis GET, 16 clients": ("cache", """redis-benchmark -u "$0" -t get -n 150000 -c 16 --csv | awk -F '"' '$2 == "GET" { print $4 }'"""),
}


@contextlib.contextmanager
def node(directory: Path) -> Iterator[Callable[..., str]]:
    """Runs `optimus dev` with both databases, and HAProxy in front of each. Yields a function that runs the CLI."""
    env = {"PATH": os.environ["PATH"], "HOME": f"{directory}/home", "OPTIMUS_CONTAINER_ENGINE": f"{directory}/none"}

    def cli(*arguments: str) -> str:
        return output(OPTIMUS, *arguments, env=env)

    (directory / "project").mkdir(parents=True)
    (directory / "project/optimus.toml").write_text(PROJECT)
    with open(directory / "dev.log", "w") as log:
        dev = subprocess.Popen([OPTIMUS, "dev"], env=env, stdout=log, stderr=log)
    try:
        wait_for("the cluster", lambda: cli("domains", "set", "--acme=off") is not None)
        wait_for("the node", lambda: json.loads(cli("api", "/v1/status"))["nodes_up"] == 1)
        cli("deploy", str(directory / "project"))
        for name, port in PORTS.items():
            config = directory / f"{name}.cfg"
            config.write_text(HAPROXY.format(listen=HAPROXY_PORT, port=port))
            namespace = cli("exec", name, "--", "readlink", "/proc/self/ns/net")
            process = output("lsns", "--noheadings", "--output=PID", namespace.removeprefix("net:[").removesuffix("]")).split()[0]
            subprocess.Popen(["nsenter", "--target", process, "--net", "haproxy", "-db", "-f", config])
        yield cli
    finally:
        dev.terminate()
        dev.wait()
        kill_users_of(directory)


def on_loopback(url: str, port: int) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=f"{parts.username}:{parts.password}@127.0.0.1:{port}").geturl()


def measure(directory: Path, runs: int) -> Iterator[tuple[str, dict[str, list[float]]]]:
    """Yields each load with its rates by `name`, `direct` and through `HAProxy`."""
    with node(directory) as cli:
        urls = {name: cli("exec", "client", "--", "printenv", name) for name in PORTS}
        cli("exec", "client", "--", f"{POSTGRES}/pgbench", "--initialize", "--scale=5", urls["db"])
        for load, (database, line) in LOADS.items():
            url = urls[database]
            paths = {
                "name": ("client", url),
                "direct": (database, on_loopback(url, PORTS[database])),
                "HAProxy": (database, on_loopback(url, HAPROXY_PORT)),
            }
            rates: dict[str, list[float]] = {path: [] for path in paths}
            for _ in range(runs):
                for path, (workload, target) in paths.items():
                    rates[path].append(float(cli("exec", workload, "--", "sh", "-c", line, target)))
            yield load, rates
