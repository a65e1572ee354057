"""Backs up and restores PostgreSQL under pgbench, beside pgBackRest with compression and encryption.

Each tool gets a server of its own with the same data and settings, one after the other. Optimus also runs at a tenth of
the size, to show how its memory grows. The exit code is 1 if a floor is missed.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from database_hosts import kill_users_of, output, wait_for
from database_patroni import POSTGRES
from ingress_cluster import OPTIMUS

ROOT = Path(__file__).resolve().parents[2]
ISOLATED = "OPTIMUS_BENCH_ISOLATED"
MB_PER_SCALE = 15
STALL_MAX_S = 1.0
TIME_RATIO_MAX = 1.5
MEMORY_RATIO_MAX = 2.0


class Optimus:
    """A managed database in `optimus dev`."""

    worker = b"backup-worker\0"

    def __init__(self, directory: Path) -> None:
        self.dir = directory
        self.env = {"PATH": os.environ["PATH"], "HOME": f"{directory}/home", "OPTIMUS_CONTAINER_ENGINE": f"{directory}/none"}

    def cli(self, *arguments: str) -> str:
        return output(OPTIMUS, *arguments, env=self.env)

    def start(self) -> None:
        with open(self.dir / "dev.log", "w") as log:
            self.dev = subprocess.Popen([OPTIMUS, "dev"], env=self.env, stdout=log, stderr=log)
        wait_for("optimus dev", lambda: self.cli("domains", "set", "--acme=off") is not None)
        project = self.dir / "bench"
        project.mkdir()
        database = f"engine = 'postgres'\nversion = {POSTGRES.parent.name}\nmemory = '1G..4G'\nbackup.restore_test = false\n"
        (project / "optimus.toml").write_text(f"[database.db]\n{database}")
        self.cli("deploy", str(project))
        wait_for("the first backup", lambda: "recovery_point" in json.loads(self.cli("db", "--json"))["items"][0])

    def stop(self) -> None:
        self.dev.terminate()
        self.dev.wait()

    def client(self, program: str, *arguments: str) -> list[str]:
        lock_file = next(self.dir.glob("home/.local/share/optimus/dev/agent/volumes/*/*/db-data/data/postmaster.pid"))
        postmaster, _, _, port = lock_file.read_text().split("\n")[:4]
        url = self.cli("db", "url", "db").split("@")[0] + f"@127.0.0.1:{port}/app"
        return ["nsenter", "-t", postmaster, "-n", str(POSTGRES / program), *arguments, url]

    def sql(self, query: str) -> str:
        return self.cli("db", "shell", "db", "--admin", "--", "-qAtc", query)

    def start_archiving(self) -> None:
        backlog = "select count(*) from pg_ls_archive_statusdir() where name like '%.ready'"
        while self.sql(backlog) != "0":
            time.sleep(1)

    def back_up(self) -> None:
        self.cli("backup", "run", "db")

    def restore(self) -> None:
        self.cli("backup", "restore", "db", "--at", "0s", "--yes")


class PgBackRest:
    """A plain server with the settings of the managed one."""

    worker = b"pgbackrest"

    def __init__(self, directory: Path) -> None:
        self.dir = directory
        self.data = directory / "data"
        self.tool = ["pgbackrest", f"--config={directory}/pgbackrest.conf", "--stanza=db"]

    def run(self, *command: str | Path) -> str:
        return output("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", *map(str, command))

    def pg_ctl(self, action: str) -> None:
        self.run(POSTGRES / "pg_ctl", action, "--timeout=3600", "-D", self.data, "-l", self.dir / "log")

    def configure(self, settings: str) -> None:
        with open(self.data / "postgresql.conf", "a") as file:
            file.write(settings)

    def start(self) -> None:
        shutil.chown(self.dir, "postgres")
        (self.dir / "pgbackrest.conf").write_text(
            f"[global]\nrepo1-path={self.dir}/repository\nrepo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=bench\n"
            f"compress-type=zst\nprocess-max={os.cpu_count()}\nstart-fast=y\nlog-level-file=off\nlock-path={self.dir}/lock\n"
            f"[db]\npg1-path={self.data}\npg1-socket-path={self.dir}\n"
        )
        self.run(POSTGRES / "initdb", "--data-checksums", "--locale=C.UTF-8", "--auth=trust", "-D", self.data)
        self.configure(f"unix_socket_directories = '{self.dir}'\nshared_buffers = 1GB\nmaintenance_work_mem = 256MB\njit = off\n")
        self.pg_ctl("start")

    def stop(self) -> None:
        self.pg_ctl("stop")

    def client(self, program: str, *arguments: str) -> list[str]:
        return [str(POSTGRES / program), *arguments, "postgres://postgres@127.0.0.1/postgres"]

    def sql(self, query: str) -> str:
        return output(*self.client("psql", "-qAtc", query))

    def start_archiving(self) -> None:
        self.configure(f"archive_mode = on\narchive_timeout = 60\narchive_command = '{' '.join(self.tool)} archive-push %p'\n")
        self.pg_ctl("restart")
        self.run(*self.tool, "stanza-create")

    def back_up(self) -> None:
        self.run(*self.tool, "--type=full", "backup")

    def restore(self) -> None:
        self.stop()
        self.data.rename(self.dir / "replaced")
        self.run(*self.tool, "--type=immediate", "--target-action=promote", "restore")
        self.pg_ctl("start")
        while self.sql("select pg_is_in_recovery()") != "f":
            time.sleep(0.1)


@dataclass
class Result:
    backup_s: float
    restore_s: float
    stall_s: float
    backup_mb: float
    restore_mb: float


def worker_memory_mb(marker: bytes) -> float:
    """Returns the peak memory of the largest process in this network namespace with `marker` in its command line."""
    namespace = Path("/proc/self/ns/net").readlink()
    sizes = [0]
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):
            if marker in (process / "cmdline").read_bytes() and (process / "ns/net").readlink() == namespace:
                sizes.append(int((process / "status").read_text().split("VmHWM:")[1].split()[0]))
    return max(sizes) / 1024


def timed(action: Callable[[], None], marker: bytes) -> tuple[float, float]:
    """Returns the seconds that an action takes, and the peak memory of its workers."""
    samples = [0.0]
    ended = threading.Event()

    def sample() -> None:
        while not ended.wait(0.25):
            samples.append(worker_memory_mb(marker))

    threading.Thread(target=sample).start()
    started = time.monotonic()
    try:
        action()
        return time.monotonic() - started, max(samples)
    finally:
        ended.set()


@contextlib.contextmanager
def load(system: Optimus | PgBackRest, rate: int) -> Iterator[None]:
    """Runs pgbench, which logs each transaction in the system's directory."""
    command = system.client("pgbench", "-n", "--client=4", "--time=86400", f"--rate={rate}", "--log", f"--log-prefix={system.dir}/tx")
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as pgbench:
        try:
            time.sleep(5)
            yield
            # pgbench buffers its log, and a signal does not flush it.
            time.sleep(2 + 200 / rate)
            if pgbench.poll() is not None:
                raise SystemExit("bench: pgbench failed")
        finally:
            pgbench.terminate()


def longest_transaction_s(directory: Path) -> float:
    """A line's third field counts from the transaction's scheduled start, and its last field is the delay of that start."""
    lines = [line.split() for log in directory.glob("tx.*") for line in log.read_text().split("\n")[:-1]]
    return max(int(fields[2]) - int(fields[-1]) for fields in lines) / 1e6


def measure(kind: type[Optimus] | type[PgBackRest], size_mb: int, rate: int) -> Result:
    print(f"{kind.__name__}, {size_mb} MB; load average {os.getloadavg()[0]:.1f}", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        os.chmod(name, 0o711)  # the servers run as other users
        system = kind(Path(name))
        stack.callback(kill_users_of, system.dir)
        system.start()
        stack.callback(system.stop)
        scale = max(1, round(size_mb / MB_PER_SCALE))
        output(*system.client("pgbench", "--initialize", "--quiet", f"--scale={scale}"))
        system.start_archiving()
        system.sql("checkpoint")
        os.sync()
        with load(system, rate):
            backup_s, backup_mb = timed(system.back_up, system.worker)
        os.sync()
        restore_s, restore_mb = timed(system.restore, system.worker)
        balanced = "select count(*), sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts"
        if system.sql(balanced) != f"{scale * 100_000}|t":
            raise SystemExit(f"bench: the data that {kind.__name__} restored is inconsistent")
        return Result(backup_s, restore_s, longest_transaction_s(system.dir), backup_mb, restore_mb)


def report(ours: Result, peer: Result, small: Result, as_json: bool) -> bool:
    """Prints the figures, and returns whether all floors hold."""
    tenth = "Optimus at a tenth of the size"
    rows = [
        ("longest transaction during the backup", "s", ours.stall_s, "pgBackRest", peer.stall_s, STALL_MAX_S),
        ("full backup", "s", ours.backup_s, "pgBackRest", peer.backup_s, TIME_RATIO_MAX * peer.backup_s),
        ("restore, until writes are accepted", "s", ours.restore_s, "pgBackRest", peer.restore_s, TIME_RATIO_MAX * peer.restore_s),
        ("memory of the backup", "MB", ours.backup_mb, tenth, small.backup_mb, MEMORY_RATIO_MAX * small.backup_mb),
        ("memory of the restore", "MB", ours.restore_mb, tenth, small.restore_mb, MEMORY_RATIO_MAX * small.restore_mb),
    ]
    for metric, unit, own, peer_name, other, limit in rows:
        row = {"bench": "backup", "metric": metric, "unit": unit, "ours": own, "peer": other, "peer_name": peer_name, "ratio": own / other}
        verdict = "holds" if own <= limit else "MISSED"
        text = f"{metric}: {own:.2f} {unit}; {peer_name}: {other:.2f}; ratio {own / other:.2f}; floor {limit:.2f} {verdict}"
        print(json.dumps({**row, "floor": limit}) if as_json else text)
    return all(own <= limit for _, _, own, _, _, limit in rows)


def main(arguments: list[str], build: Callable[[], None]) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench backup", description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--size", type=int, default=5000, help="MB of data; $TMPDIR needs three times that")
    parser.add_argument("--rate", type=int, default=200, help="transactions per second")
    options = parser.parse_args(arguments)
    if os.geteuid() != 0:
        raise SystemExit("bench: needs root, for a network namespace")
    if ISOLATED not in os.environ:
        subprocess.run([ROOT / "scripts/setup", "backup"], check=True, stdout=sys.stderr)
        build()
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], {**os.environ, ISOLATED: "1"})
    output("ip", "link", "set", "lo", "up")
    try:
        small = measure(Optimus, options.size // 10, options.rate)
        ours = measure(Optimus, options.size, options.rate)
        peer = measure(PgBackRest, options.size, options.rate)
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"bench: {error}\n{error.stdout}{error.stderr}") from error
    sys.exit(0 if report(ours, peer, small, options.json) else 1)
