"""The project `wiki`, which fixtures have since 0.4.0: build variables, log history, a log alert rule and a second factor."""

import base64
import hmac
import json
import time
from typing import Any

from hosts import KEPT, ROOT, Host, until

STACK = "wiki/prod"
SITE = f"{STACK}/site"
ENVIRONMENT = "/v1/projects/wiki/envs/prod"
USER, PASSWORD = "editor", "password of a throw-away editor"
PROJECT = """project = "wiki"
[service.site]
build = { language = "shell", steps = ['echo "$TITLE" > page'] }
run = 'echo "serving $(cat page)"; exec sleep 100000'
update.min_ready = "1s"
cpu = 0.1
memory = "32M"
[job.leak]
run = "echo leaked a password"
schedule = "0 5 29 2 *"
cpu = 0.1
memory = "32M"
"""
ANSWERS = [
    ENVIRONMENT,
    f"{ENVIRONMENT}/workloads/site/releases/1",
    f"{ENVIRONMENT}/workloads/site/settings",
]


def totp(secret: str, now: float) -> str:
    """Returns the code that an authenticator app shows at that time (RFC 6238)."""
    digest = hmac.digest(base64.b32decode(secret), int(now // 30).to_bytes(8, "big"), "sha1")
    offset = digest[-1] & 0xF
    return f"{(int.from_bytes(digest[offset : offset + 4], 'big') & 0x7FFFFFFF) % 10**6:06}"


def post(host: Host, path: str, body: dict[str, str]) -> Any:
    return json.loads(host.cli("api", "POST", path, "-", stdin=json.dumps(body)))


def logged(host: Host) -> str:
    return host.cli("logs", "-p", "wiki", "-e", "prod", "--since", "5d")


def expect_page(host: Host, text: str) -> None:
    until(f"the build has written {text!r}", lambda: host.cli("exec", f"{SITE}-0", "--", "cat", "page").strip() == text)


def create(host: Host) -> list[str]:
    """Stores the project's data and stops its workload. Returns the API paths whose answers must not change."""
    host.cli("env", "create", STACK, "--build-variable", "TITLE=first title")
    project = ROOT / "wiki"
    project.mkdir()
    (project / "optimus.toml").write_text(PROJECT)
    host.cli("deploy", project, "--env", "prod")
    expect_page(host, "first title")
    host.cli("alerts", "rules", "set", "errors", "--workload", SITE, "--search", "@level:error", "--above", 10, "--window", "5m")
    host.cli("run", f"{STACK}/leak")
    until("the logs have both lines", lambda: all(line in logged(host) for line in ("serving first title", "leaked a password")))
    host.cli("logs", f"{STACK}/leak", "--purge", "--since", "1h", "--yes")
    host.cli("stop", SITE)

    host.cli("access", "users", "add", USER, "--role", "releaser", "--in", STACK, stdin=PASSWORD)
    login = {"user": USER, "password": PASSWORD}
    secret = post(host, "/v1/two-factor:begin", login)["totp_secret"]
    tokens = post(host, "/v1/tokens", login | {"totp_secret": secret, "otp": totp(secret, time.time())})
    (KEPT / "wiki.json").write_text(json.dumps({"totp_secret": secret, "recovery_code": tokens["recovery_codes"][0]}))
    return ANSWERS


def is_in_fixture() -> bool:
    return (KEPT / "wiki.json").exists()


def check_history(host: Host) -> None:
    """Reads the server's log history. The agent must be stopped, because its buffers have the same lines."""
    until("the history has the service's line", lambda: "serving first title" in host.cli("logs", SITE, "--since", "5d"))
    # The job has no history left, so the server asks its node, and the command fails.
    assert "leaked a password" not in host.run("logs", f"{STACK}/leak", "--since", "5d").stdout


def check(host: Host, clock_shift: int) -> None:
    assert "leaked a password" not in logged(host), "the node's buffer served a purged line"
    host.cli("restart", SITE)
    expect_page(host, "first title")
    # The rebuild needs the stored source, and the variable's mark.
    host.cli("set", SITE, "TITLE=second title")
    expect_page(host, "second title")

    stored = json.loads((KEPT / "wiki.json").read_text())
    login = ("login", f"https://{host.api}", "--ca-file", KEPT / "ca.pem", "--user", USER)
    env = {"XDG_CONFIG_HOME": f"{ROOT}/{USER}"}
    assert host.run(*login, stdin=PASSWORD, env=env).returncode == 4, "the password alone was accepted"
    for code in (totp(stored["totp_secret"], time.time() + clock_shift), stored["recovery_code"]):
        host.cli(*login, "--otp", code, stdin=PASSWORD, env=env)
