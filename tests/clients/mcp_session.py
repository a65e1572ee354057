"""Drives `optimus mcp` with the official Python SDK: finds why a service crashes, and rolls it back.

Usage: mcp_session.py OPTIMUS
"""

import asyncio
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from mcp import Client, StdioServerParameters
from support import WAIT_SECONDS, Cli, wait_for

CHANGING = {"deploy", "scale", "restart", "rollback"}
SECRET = "value-that-no-tool-returns"
ERROR = "fatal: cannot parse the price list"
WEB = "shop/dev/web"
GOOD = "seq -f 'a line that fills the log %g' 1000; exec sleep 9999"
# This release passes its rollout, and crashes from the moment that the file exists.
BAD = "until test -e {trigger}; do sleep 0.2; done; echo " + ERROR + " >&2; exit 3"

cli = Cli(sys.argv[1])


def write_project(root: Path, script: str) -> None:
    run = json.dumps(["sh", "-c", script])
    fields = 'project = "shop"\nname = "web"\nsecrets = ["TOKEN"]\nupdate.auto_rollback = false'
    (root / "shop/optimus.toml").write_text(f"{fields}\nrun = {run}\n")


def connect(root: Path, *flags: str, token: str | None = None, mode: str = "auto") -> Client:
    env = dict(os.environ) | ({"OPTIMUS_TOKEN": token} if token else {})
    return Client(StdioServerParameters(command=cli.program, args=["mcp", "--dir", str(root / "shop"), *flags], env=env), mode=mode)


async def call(client: Client, tool: str, expected: str | None = "ok", **arguments: Any) -> Any:
    result = await client.call_tool(tool, arguments)
    report = result.structured_content
    assert json.loads(result.content[0].text) == report
    assert SECRET not in json.dumps(report), report
    assert expected in (None, report["outcome"]), (tool, report)
    assert result.is_error == (report["outcome"] == "failed"), result
    return report


def create_key(user: str, role: str) -> str:
    cli.run("access", "users", "add", user, "--no-password", "--role", role)
    return cli.run("access", "keys", "add", "assistant", "--user", user).strip()


async def check_read_only_tools(client: Client) -> None:
    tools = (await client.list_tools()).tools
    assert all(tool.annotations.read_only_hint and tool.name not in CHANGING for tool in tools), tools
    assert [workload["workload"] for workload in (await call(client, "status"))["data"]["workloads"]] == ["web"]
    assert (await call(client, "replicas", workload=WEB))["data"]["items"][0]["name"] == "web-0"
    assert "series" in (await call(client, "metrics", workload=WEB, since="15m"))["data"]
    assert len((await call(client, "events", limit=2))["data"]) == 2
    assert "items" in (await call(client, "recommendations"))["data"]
    assert (await call(client, "plan"))["data"]["workloads"]
    assert "memory" in (await call(client, "project_file_reference"))["data"]["fields"]
    assert "128M" in (await call(client, "project_file_reference", field="memory"))["data"]["about"]

    logs = await call(client, "logs", workload=WEB, limit=1000)
    assert logs["truncated"] and 0 < len(logs["data"]) < 1000 and logs["data"][-1]["text"].endswith(" 1000"), logs
    assert not (await call(client, "logs", workload=WEB, limit=3))["truncated"]

    for tool, arguments, message in [
        ("releases", {}, "is required"),
        ("logs", {"workload": WEB, "access": "yes"}, "must be true or false"),
        ("logs", {"workload": "--follow"}, "not a valid workload"),
        ("logs", {"workload": WEB, "limit": -1}, "must be an integer"),
        ("logs", {"workload": WEB, "follow": True}, "unknown argument"),
        ("logs", {"workload": "wbe"}, "did you mean"),
        ("status", {"project": "shpo"}, "has no workloads"),
        ("diagnose", {"environment": "production"}, "has no workloads"),
        ("plan", {"directory": ".."}, "must be a directory in or below"),
        ("plan", {"directory": "optimus.toml"}, "must be a directory in or below"),
        ("project_file_reference", {"field": "memroy"}, "did you mean `memory`"),
    ]:
        report = await call(client, tool, "failed", **arguments)
        assert message in report["messages"], report


async def find_the_crash(client: Client) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while ERROR not in json.dumps(report := await call(client, "diagnose", None, workload=WEB)):
        assert time.monotonic() < deadline, report
        await asyncio.sleep(0.5)
    assert report["outcome"] == "problems_found", report
    while (report := await call(client, "status", None))["outcome"] != "problems_found":
        assert time.monotonic() < deadline, report
        await asyncio.sleep(0.5)
    logs = await call(client, "logs", workload=WEB, grep="fatal")
    assert ERROR in [line["text"] for line in logs["data"]], logs
    assert [release["number"] for release in (await call(client, "releases", workload=WEB))["data"]["items"]] == [2, 1]


def running_script() -> str:
    return json.dumps(cli.json("api", "/v1/projects/shop/envs/dev/workloads/web")["spec"])


async def check_changes_that_wait(root: Path, writer: Client) -> None:
    prod = "shop/prod/web"
    for _ in range(2):
        await call(writer, "deploy", "in_progress", environment="prod")
    await call(writer, "restart", "in_progress", workload=prod)
    assert (await call(writer, "deployments", workload=prod))["data"]["items"][0]["phase"] == "held"
    cli.run("approve", prod)

    write_project(root, "exec sleep 9998")
    await call(writer, "deploy", "in_progress", environment="prod")
    report = await call(writer, "rollback", "in_progress", workload=prod, to=2)
    assert report["data"]["deployment"]["phase"] == "held" and "optimus approve" in report["messages"], report


async def check_context_stays(client: Client) -> None:
    contexts = Path(os.environ["XDG_CONFIG_HOME"]) / "optimus/contexts"
    current = json.loads((contexts / "dev.json").read_text())
    (contexts / "other.json").touch(0o600)
    (contexts / "other.json").write_text(json.dumps(current | {"token": "of-another-cluster", "socket": None}))
    cli.run("context", "use", "other")
    await call(client, "replicas", workload=WEB)
    cli.run("context", "use", "dev")


async def main(root: Path) -> None:
    root.chmod(0o755)
    (root / "shop").mkdir()
    viewer, operator = create_key("vera", "viewer"), create_key("otto", "operator")
    cli.run("env", "create", "shop/prod", "--protected")
    for environment in ("dev", "prod"):
        cli.run("secret", "set", "TOKEN", "-p", "shop", "-e", environment, stdin=SECRET)
    write_project(root, GOOD)
    cli.run("deploy", str(root / "shop"))
    wait_for("the log", lambda: " 1000" in cli.run("logs", WEB, "-n", "1"))

    async with connect(root) as reader, connect(root, "--allow-changes", token=operator, mode="legacy") as writer:
        await check_read_only_tools(reader)
        tools = (await writer.list_tools()).tools
        assert {tool.name for tool in tools if tool.annotations.destructive_hint and not tool.annotations.read_only_hint} == CHANGING

        write_project(root, BAD.format(trigger=root / "crash"))
        await call(writer, "deploy", wait_seconds=WAIT_SECONDS)
        (root / "crash").touch()
        await find_the_crash(reader)

        assert "--allow-changes" in (await call(reader, "rollback", "failed", workload=WEB))["messages"]
        async with connect(root, "--allow-changes", token=viewer) as unprivileged:
            assert "permission" in (await call(unprivileged, "rollback", "failed", workload=WEB))["messages"]
        assert ERROR in running_script()
        await call(writer, "rollback", workload=WEB, to=1, reason="crashes", wait_seconds=WAIT_SECONDS)
        assert ERROR not in running_script()

        await call(writer, "restart", workload=WEB, wait_seconds=WAIT_SECONDS)
        await call(writer, "scale", workload=WEB, replicas=0, wait_seconds=WAIT_SECONDS)
        assert cli.json("api", "/v1/projects/shop/envs/dev/workloads/web")["replicas_desired"] == 0

        write_project(root, GOOD)
        assert "has no replicas" in (await call(writer, "deploy", wait_seconds=WAIT_SECONDS))["messages"]
        await check_changes_that_wait(root, writer)
        await check_context_stays(reader)

    records = cli.audit()
    rollback = next(record for record in records if "rollback" in record["verb"] and record["result"] == "done")
    assert rollback["by"].endswith(" via MCP") and rollback["display"]["who"] == "user otto via MCP", rollback
    secret = next(record for record in records if "secret" in record["verb"])
    assert "by" not in secret and secret["display"]["who"] == secret["who"], secret


with tempfile.TemporaryDirectory() as directory:
    asyncio.run(main(Path(directory).resolve()))
