"""Measures PostgreSQL with a standby beside Patroni: the pause in writes for a failover and a switchover, and pgbench.

Optimus runs on three hosts in network namespaces. The instances are on hosts 0 and 1, and the client is on host 2.
With --queries, it measures short queries by service name instead, beside a direct connection and HAProxy.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import database_path
import database_patroni
from database_hosts import Hosts, output, wait_for

ROOT = Path(__file__).resolve().parents[2]
WRITER = ROOT / "tests/tests/e2e/databases/standby/writer.py"
PGBENCH = database_patroni.POSTGRES / "pgbench"
ISOLATED = "OPTIMUS_BENCH_ISOLATED"


class Optimus(Hosts):
    def deploy(self, acks: Path) -> None:
        project = self.dir / "project"
        project.mkdir()
        (project / "optimus.toml").write_text(f"""project = "bench"
[database.db]
engine = "postgres"
version = {database_patroni.POSTGRES.parent.name}
standby = true
backup = false
constraints = ["node.name != host-2"]

[service.client]
run = "/usr/bin/python3 $OPTIMUS_FILES/writer.py"
user = "root"
cpu = "0.1..2"
constraints = ["node.name = host-2"]
env.URL = "{{{{ databases.db.url }}}}"
env.ACKS = "{acks}"
files."writer.py".text = {json.dumps(WRITER.read_text())}
""")
        self.cli("deploy", str(project))

    def wait_in_sync(self) -> int:
        """Returns the primary's host."""
        wait_for("the standby", lambda: self.json("db")["items"][0]["replication"]["failover_safe"])
        return int(self.json("db")["items"][0]["replication"]["primary"]["node_name"][-1])

    def switchover(self) -> None:
        self.cli("db", "switchover", "db")


def pause(acks: Path, action: Callable[[], None]) -> float:
    """Returns the longest time between two commits around an action."""

    def times() -> list[float]:
        return [float(line.split()[1]) for line in acks.read_text().split("\n")[:-1]]

    # The action must fall at a random point of the failure detector's cycle.
    time.sleep(random.uniform(4, 6))
    first = len(times()) - 1
    action()
    ended = time.time()
    wait_for("writes", lambda: sum(at > ended for at in times()) > 100)
    return max(after - before for before, after in itertools.pairwise(times()[first:]))


def pauses(system: Optimus | database_patroni.Patroni, acks: Path, runs: int) -> tuple[list[float], list[float]]:
    failovers, switchovers = [], []
    for _ in range(runs):
        primary = system.wait_in_sync()
        failovers.append(pause(acks, partial(system.power_off, primary)))
        system.power_on(primary)
    for _ in range(runs):
        system.wait_in_sync()
        switchovers.append(pause(acks, system.switchover))
    return failovers, switchovers


def throughput(clients: dict[str, Callable[[str], str]], runs: int) -> dict[str, list[float]]:
    """Runs pgbench through each client in turn. A client runs a shell line that has the database's $URL."""
    rates: dict[str, list[float]] = {name: [] for name in clients}
    for client in clients.values():
        client(f'{PGBENCH} --initialize --init-steps=dtGvp --scale=10 "$URL"')
    for _, (name, client) in itertools.product(range(runs), clients.items()):
        report = client(f'{PGBENCH} --client=8 --time=8 "$URL"')
        rates[name].append(float(report.split("tps = ")[1].split()[0]))
    return rates


def show(metric: str, unit: str, ours: list[float], peer: list[float], peer_name: str, as_json: bool) -> None:
    own, other = statistics.median(ours), statistics.median(peer)
    row = {"bench": "database", "metric": metric, "unit": unit, "ours": own, "peer": other, "peer_name": peer_name, "ratio": own / other}
    text = f"{metric}: {own:.2f} {unit} ({min(ours):.2f} to {max(ours):.2f}); {peer_name}: {other:.2f}; ratio {own / other:.2f}"
    print(json.dumps(row) if as_json else text, flush=True)


def measure(directory: Path, runs: int, as_json: bool) -> None:
    optimus, patroni = Optimus(directory), database_patroni.Patroni(directory / "patroni")
    with contextlib.ExitStack() as stack:
        stack.callback(optimus.stop)
        optimus.start()
        optimus.deploy(directory / "acks")
        patroni.start()
        variables = [f"URL={database_patroni.URL}", f"ACKS={patroni.dir}/acks"]
        patroni.spawn("env", *variables, "/usr/bin/python3", str(WRITER))
        ours, peer = pauses(optimus, directory / "acks", runs), pauses(patroni, patroni.dir / "acks", runs)
        show("pause in writes, primary's host lost", "s", ours[0], peer[0], "Patroni", as_json)
        show("pause in writes, switchover", "s", ours[1], peer[1], "Patroni", as_json)

        primary = optimus.wait_in_sync()
        patroni.wait_in_sync()
        postmaster = (directory / f"host-{primary}/agent/volumes/bench/dev/db-data/data/postmaster.pid").read_text().split()[0]
        loopback_url = optimus.cli("db", "url", "db").replace("@db:", "@127.0.0.1:")
        clients: dict[str, Callable[[str], str]] = {
            "name": partial(optimus.cli, "exec", "client", "--", "sh", "-c"),
            "the same pair, directly": partial(output, "nsenter", "-t", postmaster, "-n", "env", f"URL={loopback_url}", "sh", "-c"),
            "Patroni's pair, directly": partial(output, "env", *variables, "sh", "-c"),
        }
        rates = throughput(clients, runs)
        by_name = rates.pop("name")
        for name, direct in rates.items():
            show("pgbench by service name", "tps", by_name, direct, name, as_json)


def measure_queries(directory: Path, runs: int, as_json: bool) -> None:
    for load, rates in database_path.measure(directory / "node", runs):
        by_name = rates.pop("name")
        for name, peer in rates.items():
            show(load, "queries/s", by_name, peer, name, as_json)


def main(arguments: list[str], build: Callable[[], None]) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench database", description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--queries", action="store_true")
    options = parser.parse_args(arguments)
    if os.geteuid() != 0:
        raise SystemExit("bench: needs root, for network namespaces")
    if ISOLATED not in os.environ:
        subprocess.run([ROOT / "scripts/setup", "database"], check=True, stdout=sys.stderr)
        build()
        os.execvpe("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv], {**os.environ, ISOLATED: "1"})
    output("ip", "link", "set", "lo", "up")
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o711)  # the servers run as other users
        try:
            (measure_queries if options.queries else measure)(Path(name), options.runs, options.json)
        except subprocess.CalledProcessError as error:
            raise SystemExit(f"bench: {error}\n{error.stderr}") from error
