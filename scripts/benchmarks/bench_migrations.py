"""Scans archived WAL beside pg_waldump, and rehearses an empty migration beside a restore of the same data."""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench_online_backup import ISOLATED, ROOT, Optimus, timed
from database_hosts import kill_users_of, output
from database_patroni import POSTGRES

ROWS = 500_000
SCAN_RATIO_MAX = 2.0
REHEARSAL_RATIO_MAX = 1.3


def write_wal(system: Optimus, until_mb: int) -> None:
    """Updates every row of the table, again and again, until the WAL has that size."""
    while int(system.sql("select (pg_current_wal_lsn() - '0/0')::bigint")) < until_mb << 20:
        system.sql("update orders set total = total + 1")
        system.sql("vacuum orders")
    system.sql("select pg_switch_wal()")
    system.start_archiving()


def scan(system: Optimus) -> tuple[float, float]:
    """Returns the CPU seconds of the server, the agent and its worker, and the worker's peak memory."""

    def cpu_s() -> float:
        fields = Path(f"/proc/{system.dev.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")

    def read() -> None:
        history = json.loads(system.cli("db", "history", "db", "--json"))
        if history["items"][0]["rows"] != ROWS or any(part["cause"] != "no_backup" for part in history["unread"]):
            raise SystemExit(f"bench: the history is incomplete: {history['unread']}")

    before = cpu_s()
    _, memory_mb = timed(read, system.worker)
    return cpu_s() - before, memory_mb


def waldump_cpu_s(system: Optimus) -> float:
    def children_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    wal = system.sql("show data_directory") + "/pg_wal"
    first = system.sql("select min(name) from pg_ls_waldir() where length(name) = 24")
    last = system.sql("select last_archived_wal from pg_stat_archiver")
    before = children_s()
    output(str(POSTGRES / "pg_waldump"), "--stats", "--path", wal, first, last)
    return children_s() - before


def rehearse_and_restore(system: Optimus) -> tuple[float, float]:
    """Returns the seconds of a rehearsal without its command, and those of a restore as a new database."""
    project = system.dir / "bench"
    with open(project / "optimus.toml", "a") as file:
        file.write("[service.web]\nrun = 'sleep 86400'\nrelease_command = 'true'\nenv.URL = '{{ databases.db.url }}'\n")
    system.cli("deploy", str(project))
    started = time.monotonic()
    system.cli("deploy", str(project), "--rehearse-only")
    rehearsed = time.monotonic()
    system.cli("db", "restore", "db", "--at", "0s", "--as", "copy")
    return rehearsed - started, time.monotonic() - rehearsed


def main(arguments: list[str], build: Callable[[], None]) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench migrations", description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--size", type=int, default=1024, help="MB of WAL")
    options = parser.parse_args(arguments)
    if ISOLATED not in os.environ:
        subprocess.run([ROOT / "scripts/setup", "test"], check=True, stdout=sys.stderr)
        build()
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], {**os.environ, ISOLATED: "1"})
    output("ip", "link", "set", "lo", "up")
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o711)  # the server runs as another user
        system = Optimus(Path(name))
        try:
            system.start()
            system.sql(f"alter system set wal_keep_size = '{2 * options.size}MB'")
            system.sql("select pg_reload_conf()")
            system.sql(f"create table orders as select n as id, n as total, md5(n::text) as note from generate_series(1, {ROWS}) n")
            write_wal(system, options.size // 4)
            _, small_mb = scan(system)
            write_wal(system, options.size)
            scan_s, scan_mb = scan(system)
            waldump_s = waldump_cpu_s(system)
            system.back_up()
            rehearsal_s, restore_s = rehearse_and_restore(system)
            system.stop()
        finally:
            kill_users_of(system.dir)
    rows = [
        ("CPU for the history", "s", scan_s, "pg_waldump --stats", waldump_s, SCAN_RATIO_MAX),
        ("memory for the history", "MB", scan_mb, "a quarter of the WAL", small_mb, 1.1),
        ("rehearsal", "s", rehearsal_s, "restore --as", restore_s, REHEARSAL_RATIO_MAX),
    ]
    for metric, unit, own, peer_name, peer, limit in rows:
        ratio = own / peer
        row = {"bench": "migrations", "metric": metric, "unit": unit, "ours": own, "peer": peer, "peer_name": peer_name, "ratio": ratio}
        verdict = "holds" if ratio <= limit else "MISSED"
        text = f"{metric}: {own:.2f} {unit}; {peer_name}: {peer:.2f}; ratio {ratio:.2f}; floor {limit} {verdict}"
        print(json.dumps(row) if options.json else text)
