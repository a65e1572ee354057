"""Measures the time from a push to a local Gitea until its build starts on a node. As root.

usage: scripts/bench pipelines [--json] [--runs 10]

The clock starts when `git push` returns. The time until the run is created is mostly Gitea's webhook queue. The rest is
Optimus: it fetches the commit, stores the source and places the build.
OPTIMUS_BIN names a directory with `optimus` to measure; unset, it is built.
"""

import argparse
import contextlib
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any, TypeVar

from bench_builds import BIN, HERE, ROOT, Cluster, free_port

T = TypeVar("T")
TIMEOUT = 120
# The UID and GID of `nobody`. Gitea does not run as root.
NOBODY = 65534
# Besides these files, the repository has one that each push changes.
SOURCE_FILES = 100
PROJECT_FILE = 'project = "shop"\n[service.web]\nbuild = "cp version built"\nrun = "exec sleep 100000"\nstop = { grace = "1s" }\n'
METRICS = ("push to run created", "run created to build start", "push to build start")


def wait_for(what: str, condition: Callable[[], T | None]) -> T:
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        if (value := condition()) is not None:
            return value
        time.sleep(0.25)
    raise SystemExit(f"bench: timed out waiting for {what}")


def installed_gitea() -> Path:
    return Path("/opt/optimus-test/gitea/installs/gitea/bin/gitea")


@contextlib.contextmanager
def gitea(ca_pem: str) -> Iterator[tuple[str, str]]:
    """Runs Gitea on loopback with an empty private repository, and yields its clone URL and an access token."""
    with tempfile.TemporaryDirectory(prefix="optimus-bench-") as directory:
        root, port = Path(directory), free_port(socket.SOCK_STREAM)
        data, config = root / "data", root / "data/app.ini"
        root.chmod(0o755)
        data.mkdir()
        # The installation directory is closed to `nobody`.
        shutil.copy(installed_gitea(), root / "gitea")
        config.write_text(Path(ROOT, "tests/tests/e2e/pipelines/gitea.ini").read_text().format(data=data, ip="127.0.0.1", port=port))
        (root / "ca.pem").write_text(ca_pem)
        for path in (data, config):
            os.chown(path, NOBODY, NOBODY)
        env = {"PATH": "/usr/bin:/bin", "USER": "nobody", "HOME": str(data), "SSL_CERT_FILE": str(root / "ca.pem")}
        options: dict[str, Any] = dict(env=env, cwd=root, user=NOBODY, group=NOBODY, extra_groups=[], text=True)
        command = [str(root / "gitea"), "--config", str(config)]
        subprocess.check_output([*command, "migrate"], **options)
        account = ["--username=owner", "--email=owner@example.test", "--password=test-password", "--must-change-password=false"]
        created = subprocess.check_output([*command, "admin", "user", "create", *account, "--access-token"], **options)
        token = created.split()[-1]
        with open(root / "log", "w") as log, subprocess.Popen([*command, "web"], stdout=log, stderr=log, **options) as server:
            try:
                wait_for("Gitea", lambda: is_listening(port) or None)
                body = json.dumps({"name": "shop", "private": True, "default_branch": "main"}).encode()
                headers = {"Authorization": f"token {token}", "Content-Type": "application/json"}
                HERE.open(urllib.request.Request(f"http://127.0.0.1:{port}/api/v1/user/repos", body, headers), timeout=TIMEOUT).close()
                yield f"http://127.0.0.1:{port}/owner/shop.git", token
            finally:
                server.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def git(work: Path, *args: str) -> str:
    command = ["git", "-c", "user.name=Benchmark", "-c", "user.email=bench@example.test", *args]
    done = subprocess.run(command, cwd=work, env={"PATH": "/usr/bin:/bin"}, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"bench: git {args[0]} failed:\n{done.stderr}")
    return done.stdout.strip()


def create_working_copy(work: Path) -> None:
    work.mkdir()
    git(work, "init", "--initial-branch=main")
    (work / "optimus.toml").write_text(PROJECT_FILE)
    for n in range(SOURCE_FILES):
        (work / f"file-{n}").write_text(os.urandom(2048).hex())


def measure_push(cluster: Cluster, work: Path, remote: str, version: int) -> tuple[float, float, float]:
    """Pushes one commit, waits until it is deployed, and returns the seconds for each of METRICS."""
    (work / "version").write_text(str(version))
    git(work, "add", "--all")
    git(work, "commit", "--message", f"Version {version}")
    commit = git(work, "rev-parse", "HEAD")
    git(work, "push", remote, "main")
    pushed = time.time()

    def finished_run() -> Any:
        runs = json.loads(cluster.run("pipelines", "--json"))["items"]
        return next((run for run in runs if run.get("commit", {}).get("sha") == commit and "ended_at" in run), None)

    run = wait_for(f"the run of commit {commit}", finished_run)
    if run["status"] != "succeeded":
        raise SystemExit(f"bench: the run did not succeed:\n{json.dumps(run, indent=2)}")
    build_id = next(stage for stage in run["stages"] if stage["kind"] == "build")["builds"][0]["id"]
    build = next(build for build in json.loads(cluster.run("builds", "--json"))["items"] if build["id"] == build_id)
    created, started = (datetime.fromisoformat(text).timestamp() for text in (run["created_at"], build["started_at"]))
    return created - pushed, started - created, started - pushed


def measure(runs: int) -> list[tuple[float, float, float]]:
    with Cluster() as cluster:
        config = Path(cluster.dir, "config/optimus")
        context = json.loads((config / f"contexts/{(config / 'current').read_text().strip()}.json").read_text())
        with gitea(context["ca_pem"]) as (url, token):
            connect = [f"{BIN}/optimus", "repo", "connect", url, "--token-stdin", "--webhook-url", context["url"]]
            subprocess.run(connect, env=cluster.env, input=f"{token}\n", text=True, stdout=subprocess.DEVNULL, check=True)
            work, remote = Path(cluster.dir, "work"), url.replace("://", f"://owner:{token}@")
            create_working_copy(work)
            samples = []
            for version in range(runs):
                samples.append(measure_push(cluster, work, remote, version))
                print(f"  push {version + 1}: {samples[-1][-1]:.2f} s", file=sys.stderr, flush=True)
            return samples


def main(argv: list[str], build: Callable[[], None]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--runs", type=int, default=10, help="number of pushes")
    args = parser.parse_args(argv)
    if args.runs < 1:
        parser.error("--runs must be at least 1")
    if os.geteuid() != 0:
        raise SystemExit("bench: needs root, because the agent runs builds as other users")
    subprocess.run([os.path.join(ROOT, "scripts/setup"), "test"], check=True, stdout=sys.stderr)
    build()
    columns = zip(*measure(args.runs), strict=True)
    if not args.json:
        print("| interval | median | maximum |\n|---|---|---|")
    for metric, seconds in zip(METRICS, columns, strict=True):
        median, maximum = statistics.median(seconds), max(seconds)
        if args.json:
            print(json.dumps(dict(bench="pipelines", metric=metric, unit="s", ours=round(median, 3), maximum=round(maximum, 3))))
        else:
            print(f"| {metric} | {median:.2f} s | {maximum:.2f} s |")
