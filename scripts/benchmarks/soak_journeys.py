"""The project of `scripts/bench soak`, and the user actions on it. Each action checks its own outcome."""

import contextlib
import http.client
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from database_hosts import HOSTS, TIMEOUT, Hosts
from database_patroni import POSTGRES

DEPLOYMENT_FAILED = 6
COMMAND_TIMEOUT = 600
LIMITS = 'cpu = "0.05..2"\nlogs = { size = "64K", age = "5m" }'
SERVICE = f'run = "/usr/bin/python3 soak_app.py"\nport = "auto"\n{LIMITS}'
BACKEND = f"""[database.db]
engine = "postgres"
version = {POSTGRES.parent.name}
standby = true
settings = {{ wal_keep_size = "32MB", min_wal_size = "32MB", max_wal_size = "64MB", checkpoint_timeout = "1min" }}
{LIMITS}
[service.store]
{SERVICE}
domain = "store.test"
env.DATABASE_URL = "{{{{ databases.db.url }}}}"
volumes = ["data"]
backup = {{ schedule = "*/2 * * * *", keep = {{ last = 2 }} }}
[job.report]
run = "date"
schedule = {{ cron = "* * * * *", overlap = "allow" }}
runs.keep = 3
{LIMITS}"""
WEB = f"""[service.web]
{SERVICE}
build = {{ language = "shell", steps = "cat version", network = "none" }}
domain = "web.test"
secrets = ["TOKEN"]
env.UPSTREAM = "http://store" """


class Violation(Exception):
    """An outcome that differs from the expected one."""


def connect(host: int) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(f"10.99.0.{host + 1}", timeout=TIMEOUT)


def get(connection: http.client.HTTPConnection, service: str, path: str, keep_alive: bool = False) -> str:
    try:
        connection.request("GET", path, headers={"Host": f"{service}.test"})
        response = connection.getresponse()
        body = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise Violation(f"GET {service}{path} at {connection.host}: {error!r}") from error
    if not keep_alive:
        connection.close()
    if response.status != 200:
        raise Violation(f"GET {service}{path} at {connection.host}: {response.status} {body[:200]}")
    return body


def eventually(check: Callable[[], object]) -> object:
    """Repeats a check until it passes. After the timeout, the check's own error is raised."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(Violation):
            return check()
        time.sleep(1)
    return check()


class Journeys:
    def __init__(self, hosts: Hosts, seed: int) -> None:
        self.hosts, self.random = hosts, random.Random(seed)
        self.serial, self.version, self.setting, self.token = 0, "0", "None", "token-0"
        self.acknowledged: dict[str, list[str]] = {"database": [], "volume": []}
        self.actions: list[Callable[[], None]] = [
            *(self.deploy, self.deploy_broken, self.set_variable, self.rotate_secret, self.rollback, self.restart, self.scale),
            *(self.exec, self.run, self.abandon_logs, self.search, self.temporary_workload, self.temporary_environment),
            *(self.backup, self.switchover, self.drain),
        ]

    def cli(self, line: str, code: int = 0, prints: str = "", stdin: str = "") -> None:
        command, project = self.hosts.command(0, *line.split()), self.hosts.dir / "backend"
        result = subprocess.run(command, cwd=project, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT)
        if result.returncode != code or prints not in result.stdout:
            text = (result.stdout + result.stderr)[-1500:]
            raise Violation(f"`optimus {line}` exited with {result.returncode}, expected {code} and output {prints!r}:\n{text}")

    def upload(self, name: str, workloads: str, version: str, env: str = "dev", code: int = 0) -> None:
        source = self.hosts.dir / name
        source.mkdir(exist_ok=True)
        shutil.copy(Path(__file__).with_name("soak_app.py"), source)
        (source / "version").write_text(version)
        (source / "optimus.toml").write_text(f'project = "soak"\n{workloads}\n')
        self.cli(f"deploy ../{name} --yes --env={env}", code)

    def set_up(self) -> None:
        self.upload("backend", BACKEND, "0")
        self.cli("secret set TOKEN", stdin=self.token)
        self.deploy()
        self.cli("scale web 2")
        eventually(self.check)

    def perform(self, action: Callable[[], None]) -> None:
        self.serial += 1
        action()
        eventually(self.check)

    def check(self) -> None:
        expected = f"{self.version} {self.setting} {self.token}"
        for host in HOSTS:
            if (served := get(connect(host), "web", "/")) != expected:
                raise Violation(f"host-{host} serves {served!r}, expected {expected!r}")
        for store, rows in self.acknowledged.items():
            if lost := set(rows) - set(get(connect(0), "store", f"/{store}/").split()):
                raise Violation(f"the {store} lost {len(lost)} acknowledged rows, such as {min(lost)}")

    def deploy(self) -> None:
        self.upload("web", WEB, str(self.serial))
        self.version = str(self.serial)

    def deploy_broken(self) -> None:
        self.upload("web", WEB, f"broken-{self.serial}", code=DEPLOYMENT_FAILED)

    def set_variable(self) -> None:
        self.cli(f"set web SETTING={self.serial}")
        self.setting = str(self.serial)

    def rotate_secret(self) -> None:
        self.cli("secret set TOKEN --restart", stdin=f"token-{self.serial}")
        self.token = f"token-{self.serial}"

    def rollback(self) -> None:
        self.upload("web", WEB, str(self.serial))
        self.cli("rollback web --yes")

    def restart(self) -> None:
        self.cli("restart web")

    def scale(self) -> None:
        """Returns to two replicas, so that samples are comparable."""
        self.cli(f"scale web {self.random.choice([1, 3, 4])}")
        self.cli("scale web 2")

    def exec(self) -> None:
        self.cli("exec web -- cat version", prints=self.version)

    def run(self) -> None:
        self.cli("run web -- cat version", prints=self.version)
        self.cli("run report")

    def abandon_logs(self) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            result = subprocess.run(self.hosts.command(0, "logs", "soak/dev/web", "--follow"), capture_output=True, timeout=5)
            raise Violation(f"`optimus logs --follow` exited with {result.returncode}: {result.stderr.decode()}")

    def search(self) -> None:
        mark = f"search{self.serial}x"
        get(connect(0), "web", f"/exception/{mark}")
        eventually(lambda: self.cli(f"logs web --search={mark}", prints=f"no item {mark}"))
        eventually(lambda: self.cli("errors web", prints="LookupError"))
        eventually(lambda: self.cli("requests web", prints="/items/"))

    def start_temporary(self, env: str) -> str:
        """Uses a new name each time, to expose state that is kept for each name."""
        name = f"temp-{self.serial}"
        self.upload("temp", f'[service.{name}]\n{SERVICE}\ndomain = "{name}.test"', str(self.serial), env)
        eventually(lambda: get(connect(self.serial % len(HOSTS)), name, "/"))
        return name

    def temporary_workload(self) -> None:
        self.cli(f"rm {self.start_temporary('dev')} --yes")

    def temporary_environment(self) -> None:
        env = f"review-{self.serial}"
        self.cli(f"env create {env} --max-replicas=2")
        self.start_temporary(env)
        self.cli(f"down soak/{env} --yes")
        self.cli(f"env rm {env} --yes")

    def backup(self) -> None:
        self.cli("backup run store")

    def wait_for_standby(self) -> None:
        eventually(lambda: self.cli("db --json", prints='"failover_safe":true'))

    def switchover(self) -> None:
        self.wait_for_standby()
        self.cli("db switchover db")

    def drain(self) -> None:
        """Drains as for a reboot, so that volumes stay on their hosts and disk use is comparable."""
        node = f"host-{self.random.choice(HOSTS)}"
        self.wait_for_standby()
        try:
            self.cli(f"nodes drain {node} --reboot")
        finally:
            self.cli(f"nodes uncordon {node}")
