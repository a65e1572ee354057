#!/usr/bin/env python3
"""Checks that data written by a release opens whole.

  stored_data.py check BINARIES                   open every fixture in this directory
  stored_data.py create BINARIES RELEASED NAME    write the fixture NAME with the binaries in RELEASED

A fixture holds the data directories of a one-host cluster, its throw-away keys, and the API's answers at that time.
"""

import hashlib
import json
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True
import blog  # noqa: E402
import crm  # noqa: E402
import peers  # noqa: E402
import wiki  # noqa: E402
from hosts import KEPT, ROOT, Failure, Host, sandbox, shifted_clock, until  # noqa: E402

HERE = Path(__file__).resolve().parent
WEB = "shop/prod/web"
SECRET, PASSWORD = "pässword of the database", "password of a throw-away user"
BLOB = random.Random(1).randbytes(20_000)
PROJECT = """project = "shop"
[service.web]
run = "sleep 100000"
port = "auto"
health.command = "test -e page"
health.interval = "1s"
cpu = 0.1
memory = "64M"
env.EDITION = "{edition}"
secrets = ["TOKEN"]
volumes = ["data"]
constraints = ["label.zone = a"]
backup = "0 3 29 2 *"
[job.report]
run = "echo report ran"
schedule = "0 4 29 2 *"
cpu = 0.1
memory = "32M"
"""
# Every field of these answers must come back unchanged.
ANSWERS = [
    "/v1/projects/shop/envs/prod",
    "/v1/secrets",
    "/v1/projects/shop/envs/prod/workloads/web/releases/1",
    "/v1/projects/shop/envs/prod/workloads/web/releases/2",
    "/v1/projects/shop/envs/prod/workloads/report/runs",
    "/v1/deployments",
    "/v1/changes",
    "/v1/quotas",
    "/v1/users",
    "/v1/roles/releaser",
    "/v1/bindings",
    "/v1/webhooks",
]
# Human-readable text may change between releases.
TEXT_FIELDS = {"message", "text", "summary", "hint"}
# The fixture is opened at this age, whatever the date. The node's certificate has expired by then, and must be renewed.
# Silences, dismissals and metric history have not.
AGE = 2 * 24 * 3600


def raft_snapshots(host: Host) -> set[Path]:
    return set((host.dir / "server/raft").glob("snapshot-*.snap"))


def create(host: Host, name: str) -> None:
    KEPT.mkdir()
    # The node reports the tools in its PATH, and the fixture must not record the user's directories.
    host.env["PATH"] = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    peers.start()
    host.start("server", "--raft-snapshot-threshold", "100")
    crm.configure_agent(host)
    host.start("agent", "--join", host.cli("nodes", "join-token").strip())
    until("the node is up", lambda: host.is_up(host.name))
    host.cli("nodes", "label", host.name, "zone=a")
    host.cli("env", "create", "shop/prod")
    host.cli("env", "set", "shop/prod", "--description", "the real one", "--max-replicas", 7)
    host.cli("quota", "set", "shop/prod", "--cpu", 3, "--memory", "5G")
    for value in ("an older value", SECRET):
        host.cli("secret", "set", "shop/prod/TOKEN", stdin=value)
    host.cli("volume", "create", "shop/prod/data", "--node", host.name)
    project = ROOT / "project"
    project.mkdir()
    for edition in (1, 2):
        (project / "page").write_text(f"page {edition}")
        (project / "optimus.toml").write_text(PROJECT.format(edition=edition))
        host.cli("deploy", project, "--env", "prod")
    host.cli("run", "shop/prod/report")

    blob = host.dir / "agent/volumes/shop/prod/data/blob"
    blob.write_bytes(BLOB)
    (KEPT / "recovery-key").write_text(host.cli("backup", "keys", "create"))
    host.cli("backup", "run", WEB)
    blob.write_bytes(BLOB + b"after the backup")

    host.cli("access", "roles", "set", "releaser", "view", "deploy")
    host.cli("access", "users", "add", "releaser", "--role", "releaser", "--in", "shop/prod", stdin=PASSWORD)
    (KEPT / "api-key").write_text(host.cli("access", "keys", "add", "ci", "--user", "releaser", "--only", "view", "--in", "shop/prod"))
    host.cli("webhooks", "set", "pager", "--filter", "kind = backup_failed", "--sign", stdin="http://127.0.0.1:9/hook")
    host.cli("stop", WEB)
    paths = ANSWERS + blog.create(host) + crm.create(host) + wiki.create(host)

    (KEPT / "ca.pem").write_text(host.get("/v1/cluster")["ca_pem"])
    (KEPT / "passphrase").write_text(PASSWORD)
    encrypted = ("--passphrase-file", KEPT / "passphrase")
    host.cli("cluster", "root-key", "export", "--data-dir", host.dir / "server", "--to", KEPT / "root-key.age", *encrypted)
    host.cli("cluster", "snapshot", "--to", KEPT / "state.age", *encrypted)
    (KEPT / "audit.jsonl").write_text(host.cli("audit", "export"))
    (KEPT / "answers.json").write_text(json.dumps({path: host.get(path) for path in paths}))
    (KEPT / "time").write_text(str(int(time.time())))
    host.stop("agent")
    host.stop("server")
    assert raft_snapshots(host), "the fixture has no Raft snapshot"
    contents = ["--exclude=*.sock", f"{host.name}/server", f"{host.name}/agent", KEPT.name]
    # The long window finds the catalogue files that PostgreSQL repeats in each of its databases.
    compress = "zstd -19 --long"
    subprocess.run(["tar", "-C", ROOT, "--numeric-owner", "-I", compress, "-cf", HERE / f"{name}.tar.zst", *contents], check=True)


# Wrong answers of earlier releases, with the right ones. Behind a trusted proxy, the API refuses plain HTTP.
CORRECTED = {("/v1/ingress/api_url", "http://console.test"): "https://console.test"}


# The fields that responses no longer have, with their replacements.
RENAMED = {
    "asked_by": "triggered_by",
    "copies": "replicas",
    "copies_done": "replicas_done",
    "copies_ready": "replicas_ready",
    "copies_wanted": "replicas_desired",
    "failing_why": "failure_reason",
    "last_told_at": "last_notified_at",
    "wanted": "desired",
}


def require_kept(before: Any, now: Any, path: str) -> None:
    """Fails unless `now` holds everything in `before`."""
    if isinstance(before, dict) and isinstance(now, dict):
        for key in before.keys() - TEXT_FIELDS:
            if key == "reason" and isinstance(before[key], str):
                continue  # A reason is either text or an object with a code.
            require_kept(before[key], now.get(key if key in now else RENAMED.get(key)), f"{path}/{key}")
    elif isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        for index, (old, new) in enumerate(zip(before, now, strict=True)):
            require_kept(old, new, f"{path}/{index}")
    elif CORRECTED.get((path, str(before)), before) != now:
        raise Failure(f"{path} was {before!r}, and is now {now!r}")


def expect_answers(host: Host) -> None:
    for path, before in json.loads((KEPT / "answers.json").read_text()).items():
        if "items" in before:
            del before["index"]  # the Raft index of the read
        if path == "/v1/ingress":
            del before["nodes"]  # the status of running agents
        require_kept(before, host.get(path), path)


def check_snapshot(host: Host) -> None:
    """Runs a server on the exported snapshot. It holds the encoded state, whereas the Raft log holds commands."""
    data = host.dir / "server"
    original = data.rename(host.dir / "original")
    keys = ("--passphrase-file", KEPT / "passphrase", "--root-key", KEPT / "root-key.age")
    host.cli("cluster", "restore", KEPT / "state.age", *keys, "--data-dir", data)
    host.start("server")
    expect_answers(host)
    host.stop("server")
    shutil.rmtree(data)
    shutil.rmtree(host.dir / "config")
    original.rename(data)


def expect_replica(host: Host, edition: int, blob: bytes) -> None:
    script = 'echo "$EDITION, $(cat page), $TOKEN, $(sha256sum < $OPTIMUS_VOLUME_DATA/blob)"'
    expected = f"{edition}, page {edition}, {SECRET}, {hashlib.sha256(blob).hexdigest()}"
    until(f"the replica sees {expected}", lambda: host.cli("exec", f"{WEB}-0", "--", "sh", "-c", script).startswith(expected))


def check(host: Host, fixture: Path) -> None:
    subprocess.run(["tar", "-C", ROOT, "--numeric-owner", "-xpf", fixture], check=True)
    clock_shift = int((KEPT / "time").read_text()) + AGE - int(time.time())
    host.env |= shifted_clock(clock_shift)
    peers.start()
    check_snapshot(host)
    # The upgrade is followed by a snapshot, from which the second start reads the state.
    stored = raft_snapshots(host)
    host.start("server")
    until("the server has taken a snapshot", lambda: raft_snapshots(host) - stored)
    host.stop("server")
    host.start("server")
    expect_answers(host)
    if wiki.is_in_fixture():
        wiki.check_history(host)
    host.start("agent")
    until("the node is up", lambda: host.is_up(host.name))
    assert len(host.get("/v1/nodes")["items"]) == 1
    if blog.is_in_fixture():
        blog.start_check(host)
    if crm.is_in_fixture():
        crm.check(host)
    if wiki.is_in_fixture():
        wiki.check(host, clock_shift)

    # A start needs the node's label, the uploaded files, the secret and the volume.
    host.cli("restart", WEB)
    expect_replica(host, 2, BLOB + b"after the backup")
    host.cli("rollback", WEB, "--to", 1)
    host.cli("backup", "check", WEB, "--read-data")
    host.cli("backup", "restore", WEB, "--yes")
    expect_replica(host, 1, BLOB)
    host.cli("backup", "verify-recovery-key", stdin=(KEPT / "recovery-key").read_text())
    host.cli("run", "shop/prod/report")

    user = {"XDG_CONFIG_HOME": f"{ROOT}/user"}
    host.cli("login", f"https://{host.api}", "--ca-file", KEPT / "ca.pem", "--user", "releaser", stdin=PASSWORD, env=user)
    key = user | {"OPTIMUS_TOKEN": (KEPT / "api-key").read_text().strip()}
    assert "web-0" in host.cli("ps", WEB, env=key)
    assert host.run("scale", WEB, 0, env=key).returncode == 4

    host.cli("audit", "verify")
    exports = ((KEPT / "audit.jsonl").read_text(), host.cli("audit", "export"))
    old, new = ([json.loads(line) for line in text.splitlines()[1:]] for text in exports)
    assert 10 < len(old) < len(new)
    require_kept(old, new[: len(old)], "audit")
    if blog.is_in_fixture():
        blog.finish_check(host)


def main() -> None:
    match sys.argv[1:]:
        case ["create", binaries, released, name]:
            with sandbox(Path(binaries).resolve()) as hosts:
                hosts.append(Host(1, Path(released)))
                create(hosts[0], name)
        case ["check", binaries]:
            fixtures = sorted(HERE.glob("*.tar.zst"))
            assert fixtures
            for fixture in fixtures:
                subprocess.run([sys.executable, __file__, "check", binaries, fixture], check=True)
        case ["check", binaries, path]:
            with sandbox(Path(binaries).resolve()) as hosts:
                hosts.append(Host(1, Path(binaries)))
                check(hosts[0], Path(path))
            print(f"{Path(path).name} opens whole")
        case _:
            sys.exit(__doc__)


main()
