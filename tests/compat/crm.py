"""The stack `crm/prod`, which fixtures have since 0.3.0: a managed database, a generated secret, overrides and a private site."""

import base64
import json
from typing import Any

from blog import request
from hosts import KEPT, ROOT, Host, until

STACK = "crm/prod"
APP, DATABASE = f"{STACK}/app", f"{STACK}/db"
ENVIRONMENT = "/v1/projects/crm/envs/prod"
DOMAIN = "app.prod.crm.apps.test"
GUEST = "guest:password of a throw-away guest"
# PostgreSQL opens only the data of its own major version, so the fixture uses the server that scripts/setup pins.
INSTALLS = "/opt/optimus-test/databases/installs"
PROJECT = """project = "crm"
[database.db]
engine = "postgres"
version = 17
memory = "128M..512M"
# Backups are encrypted and do not compress, so they would make the fixture several times larger.
backup = false
[secret.SESSION_KEY]
generate = 32
[service.app]
run = "busybox httpd -f -p $PORT"
port = "auto"
health.command = "test -e page"
health.interval = "1s"
health.timeout = "30s"
update.min_ready = "1s"
cpu = "0.05..1"
memory = "64M"
secrets = ["SESSION_KEY"]
env.DATABASE_URL = "{{ databases.db.url }}"
env.GREETING = "from the file"
ingress = { auth = "login", basic_auth = "GUESTS", auth_exempt = ["/public"] }
"""
ANSWERS = [
    f"{ENVIRONMENT}/stack",
    f"{ENVIRONMENT}/databases/db",
    f"{ENVIRONMENT}/workloads/db/releases/1",
    f"{ENVIRONMENT}/workloads/app/releases/1",
    f"{ENVIRONMENT}/workloads/app/releases/2",
    f"{ENVIRONMENT}/workloads/app/settings",
]


def configure_agent(host: Host) -> None:
    """Lets the agent find the pinned database server. The file becomes part of the fixture."""
    (host.dir / "agent").mkdir()
    (host.dir / "agent/node.toml").write_text(f'[toolchains]\ndirs = ["{INSTALLS}"]\n')


def deploy(host: Host, page: str) -> None:
    project = ROOT / "crm"
    project.mkdir()
    for name, text in {"optimus.toml": PROJECT, "page": page, "public": "public page"}.items():
        (project / name).write_text(text)
    host.cli("deploy", project, "--env", "prod")


def in_app(host: Host, script: str) -> str:
    return host.cli("exec", f"{APP}-0", "--", "sh", "-c", script).strip()


def variables(host: Host) -> str:
    return in_app(host, 'echo "$GREETING, $SESSION_KEY, $DATABASE_URL"')


def query(host: Host, statement: str) -> str:
    """Runs SQL from the application's replica, so that the stored password must match the database's own."""
    return in_app(host, f'{INSTALLS}/postgres/bin/psql "$DATABASE_URL" -Atc "{statement}"')


def expect_rows(host: Host, count: int) -> None:
    expected = f"{count}|{sum(range(count + 1))}"
    until(f"the table has {count} rows", lambda: query(host, "select count(*), sum(id) from notes where text = md5(id::text)") == expected)


def get(path: str, credentials: str) -> tuple[int, str]:
    return request(DOMAIN, path, headers={"Authorization": f"Basic {base64.b64encode(credentials.encode()).decode()}"})


def expect_private_page(text: str) -> None:
    until(f"a guest gets {text!r}", lambda: get("/page", GUEST) == (200, text))
    assert get("/page", "guest:wrong")[0] == 401
    assert request(DOMAIN, "/page")[0] == 401
    assert request(DOMAIN, "/page", headers={"Accept": "text/html"})[0] == 303, "a browser is not sent to the login page"
    assert request(DOMAIN, "/public") == (200, "public page")


def create(host: Host) -> list[str]:
    """Stores the stack's data and stops the stack. Returns the API paths whose answers must not change."""
    host.cli("domains", "set", "--api-domain", "console.test")
    host.cli("env", "create", STACK)
    host.cli("secret", "set", f"{STACK}/GUESTS", stdin=GUEST)
    deploy(host, "first page")
    host.cli("set", APP, "GREETING=overridden", "memory=96M")
    query(host, "create table notes as select id, md5(id::text) as text from generate_series(1, 100) as id")
    expect_rows(host, 100)
    expect_private_page("first page")
    (KEPT / "crm.json").write_text(json.dumps({"variables": variables(host)}))
    host.cli("stack", "stop", STACK)
    return ANSWERS


def is_in_fixture() -> bool:
    return (KEPT / "crm.json").exists()


def recorded(key: str) -> Any:
    return json.loads((KEPT / "crm.json").read_text())[key]


def check(host: Host) -> None:
    host.cli("stack", "start", STACK)
    assert variables(host) == recorded("variables")
    expect_rows(host, 100)
    expect_private_page("first page")
    host.cli("db", "shell", DATABASE, "--", "-c", "insert into notes values (101, md5('101'))")

    # A deploy of the same project file keeps the overrides, the generated secret and the data.
    deploy(host, "second page")
    expect_private_page("second page")
    assert variables(host) == recorded("variables")
    expect_rows(host, 101)
    host.cli("overrides", "reset", APP, "GREETING")
    until("the file's value applies again", lambda: variables(host).startswith("from the file, "))
