"""Runs two members of Patroni with one synchronous standby, at the shortest timeouts that its documentation allows."""

import json
import shutil
import subprocess
from pathlib import Path

from database_hosts import kill_users_of, output, wait_for

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/none/bin"))
URL = "host=127.0.0.1,127.0.0.1 port=5430,5431 user=postgres sslmode=disable target_session_attrs=read-write connect_timeout=2"


class Patroni:
    def __init__(self, directory: Path) -> None:
        self.dir = directory

    def start(self) -> None:
        self.dir.mkdir()
        self.spawn("etcd", f"--data-dir={self.dir}/etcd", "--enable-v2")
        for member in (0, 1):
            home = self.dir / str(member)
            home.mkdir()
            shutil.chown(home, "postgres")
            (home / "patroni.yml").write_text(json.dumps(configuration(home, member)))
            self.power_on(member)

    def spawn(self, *command: str) -> None:
        with open(self.dir / "log", "a") as log:
            subprocess.Popen(command, cwd="/", stdout=log, stderr=log)

    def power_on(self, member: int) -> None:
        home = self.dir / str(member)
        user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"]
        self.spawn(*user, "env", f"HOME={home}", "/usr/bin/patroni", str(home / "patroni.yml"))

    def power_off(self, member: int) -> None:
        kill_users_of(self.dir / str(member))

    def control(self, *arguments: str) -> str:
        return output("/usr/bin/patronictl", "-c", str(self.dir / "0/patroni.yml"), *arguments)

    def roles(self) -> dict[str, int]:
        members = json.loads(self.control("list", "--format=json"))
        return {member["Role"]: int(member["Member"][-1]) for member in members if member["State"] in ("running", "streaming")}

    def wait_in_sync(self) -> int:
        """Returns the primary."""
        wait_for("Patroni's standby", lambda: self.roles().keys() == {"Leader", "Sync Standby"})
        return self.roles()["Leader"]

    def switchover(self) -> None:
        self.control("switchover", "--force", f"--candidate=member-{self.roles()['Sync Standby']}")


def configuration(home: Path, member: int) -> dict[str, object]:
    api, server = f"127.0.0.1:800{member}", f"127.0.0.1:543{member}"
    timeouts = {"ttl": 20, "loop_wait": 2, "retry_timeout": 3}
    return {
        "scope": "bench",
        "name": f"member-{member}",
        "etcd": {"host": "127.0.0.1:2379"},
        "watchdog": {"mode": "off"},
        "restapi": {"listen": api, "connect_address": api},
        "bootstrap": {"dcs": {**timeouts, "synchronous_mode": True}, "initdb": ["data-checksums"]},
        "postgresql": {
            "listen": server,
            "connect_address": server,
            "data_dir": str(home / "data"),
            "bin_dir": str(POSTGRES),
            "pgpass": str(home / "pgpass"),
            "use_pg_rewind": True,
            "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            # The buffers and JIT setting of a managed database with the default memory.
            "parameters": {"unix_socket_directories": str(home), "shared_buffers": "256MB", "jit": "off"},
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "standby", "password": "bench"}},
        },
    }
