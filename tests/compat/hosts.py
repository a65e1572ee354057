"""Real servers and agents for the compatibility tests, in namespaces that end with the test."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

# A private file system. The path is fixed, because stored data may refer to it.
ROOT = Path("/mnt")
# The files that a fixture holds beside its data directories.
KEPT = ROOT / "kept"
DEADLINE = 120
API_PORT = 7600


class Failure(Exception):
    """A command or a check failed."""


def until(description: str, check: Callable[[], object]) -> None:
    """Polls until `check` returns a true value. A failed command counts as false."""
    end = time.monotonic() + DEADLINE
    while True:
        try:
            last = check()
        except Failure as error:
            last = error
        else:
            if last:
                return
        if time.monotonic() > end:
            raise Failure(f"timed out waiting until {description}: {last}")
        time.sleep(0.2)


def shifted_clock(seconds: int) -> dict[str, str]:
    """Returns the environment variables that shift a program's date."""
    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    return {"LD_PRELOAD": str(faketime), "FAKETIME": f"{seconds:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}


class Host:
    """A server and an agent, with their own binaries, ports and data."""

    def __init__(self, number: int, binaries: Path) -> None:
        self.name = f"host-{number}"
        self.number = number
        self.dir = ROOT / self.name
        self.api = f"127.0.0.{number}:{API_PORT}"
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.env = {key: value for key, value in os.environ.items() if not key.startswith("OPTIMUS_")}
        self.env |= {"XDG_CONFIG_HOME": f"{self.dir}/config", "OPTIMUS_CONTAINER_ENGINE": f"{self.dir}/no-engine", "NO_COLOR": "1"}
        (self.dir / "bin").mkdir(parents=True, exist_ok=True)
        self.install(binaries)

    def install(self, binaries: Path) -> None:
        """Replaces the binaries as a package manager does: running programs keep the old files."""
        for program in ("optimus", "optimus-runner"):
            shutil.copy(binaries / program, self.dir / "bin/new")
            (self.dir / "bin/new").replace(self.dir / "bin" / program)

    def start(self, role: str, *extra: str) -> None:
        address = f"127.0.0.{self.number}"
        flags = {
            "server": ["--api-listen", self.api, "--agent-listen", f"{address}:7601", "--local-webhooks"],
            "agent": ["--name", self.name, "--address", address, "--ports", f"2{self.number}000-2{self.number}999"],
        }[role]
        if role == "agent":
            # The hosts share one network, so each proxy listens only on its own address.
            flags += [f"--{name}-listen={address}:{port}" for name, port in (("http", 80), ("https", 443), ("tunnel", 7602))]
        with (self.dir / f"{role}.log").open("ab") as log:
            command = [f"{self.dir}/bin/optimus", role, "--data-dir", f"{self.dir}/{role}", *flags, *extra]
            self.daemons[role] = subprocess.Popen(command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        if role == "server":
            until(f"the server of {self.name} answers", lambda: self.cli("status"))

    def stop(self, role: str) -> None:
        daemon = self.daemons.pop(role)
        daemon.terminate()
        if daemon.wait(DEADLINE) != 0:
            raise Failure(f"the {role} of {self.name} exited with {daemon.returncode}")

    def run(self, *args: object, stdin: str = "", env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
        command = [f"{self.dir}/bin/optimus", *map(str, args)]
        return subprocess.run(command, env=self.env | (env or {}), input=stdin, capture_output=True, text=True, timeout=DEADLINE, cwd=ROOT)

    def cli(self, *args: object, stdin: str = "", env: dict[str, str] | None = None) -> str:
        """Returns the output of a command that must succeed."""
        done = self.run(*args, stdin=stdin, env=env)
        if done.returncode != 0:
            raise Failure(f"optimus {' '.join(map(str, args))} exited with {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout

    def get(self, path: str) -> Any:
        return json.loads(self.cli("api", path))

    def is_up(self, node: str) -> bool:
        return any((row["name"], row["phase"]) == (node, "up") for row in self.get("/v1/nodes")["items"])


@contextmanager
def sandbox(binaries: Path) -> Iterator[list[Host]]:
    """Restarts this script in new network, mount and pid namespaces. `binaries` clean up after the hosts added to the list."""
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "--net", "--mount-proc", "--pid", "--kill-child", sys.executable, "-B", *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", ROOT], check=True)
    # libfaketime leaves semaphores that are named after pids, and pids repeat in every namespace.
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], check=True)
    hosts: list[Host] = []
    try:
        yield hosts
    except BaseException:
        for log in sorted(ROOT.glob("*/*.log")):
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-20:], sep="\n", file=sys.stderr)
        raise
    finally:
        # Cgroups would outlive the namespaces.
        for host in hosts:
            for daemon in host.daemons.values():
                daemon.kill()
                daemon.wait()
            host.install(binaries)
            host.cli("teardown", "--yes", "--data-dir", host.dir / "agent")
