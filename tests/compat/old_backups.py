#!/usr/bin/env python3
"""Checks that a database backup and the WAL of a release restore to a point in time after an upgrade, and on a new cluster.

  old_backups.py RELEASED BINARIES
"""

import shutil
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
import crm  # noqa: E402
from hosts import ROOT, Host, sandbox, until  # noqa: E402

DATABASE = "crm/prod/db"


def sql(host: Host, statement: str, database: str = "app") -> str:
    return host.cli("db", "shell", DATABASE, "--admin", "--", "-d", database, "-qAtc", statement).strip()


def moment(host: Host) -> str:
    """Returns a time between the last commit and the next."""
    return sql(host, """select to_char(now() + '2 ms', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') from pg_sleep(0.01)""")


def create_database(host: Host) -> None:
    host.cli("db", "create", "db", "--project", "crm", "--env", "prod", "--engine", "postgres", "--version", 17)


def read_rows(host: Host) -> str:
    return sql(host, "select string_agg(n::text, ' ' order by n) from events", "reports")


def expect_restore(host: Host, time: str, rows: str) -> None:
    host.cli("backup", "restore", DATABASE, "--at", time, "--yes")
    found = read_rows(host)
    assert found == rows, (time, found)


def check_released_cli(host: Host, released: Path) -> None:
    """The released CLI cannot read the new responses, so it must be told to upgrade."""
    refused = subprocess.run([str(released / "optimus"), "nodes"], env=host.env, capture_output=True, text=True, check=False)
    assert refused.returncode == 5 and "upgrade the CLI" in refused.stderr, refused


def start_cluster(hosts: list[Host], binaries: Path) -> Host:
    host = Host(len(hosts) + 1, binaries)
    hosts.append(host)
    host.start("server")
    crm.configure_agent(host)
    host.start("agent", "--join", host.cli("nodes", "join-token").strip())
    until("the node is up", lambda: host.is_up(host.name))
    return host


def copy_backups(host: Host) -> Path:
    """Copies the node's repositories, with all WAL up to now."""
    segment = sql(host, "select pg_walfile_name(pg_switch_wal() - 1)")
    until("the WAL is archived", lambda: sql(host, "select last_archived_wal from pg_stat_archiver") >= segment)
    return Path(shutil.copytree(host.dir / "agent/backups", ROOT / "offsite"))


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    released, binaries = (Path(arg).resolve() for arg in sys.argv[1:])
    with sandbox(binaries) as hosts:
        host = start_cluster(hosts, released)
        recovery_key = host.cli("backup", "keys", "create")
        create_database(host)
        host.cli("backup", "run", DATABASE)
        sql(host, "create database reports")
        sql(host, "create table events as select 1 as n", "reports")
        first = moment(host)
        sql(host, "insert into events values (2)", "reports")
        # The release starts the second timeline, so that its history file is covered too.
        expect_restore(host, first, "1")
        sql(host, "insert into events values (3)", "reports")
        second = moment(host)
        sql(host, "drop database reports")
        offsite = copy_backups(host)

        host.install(binaries)
        for role in ("server", "agent"):
            host.stop(role)
            host.start(role)
        until("the database answers", lambda: sql(host, "select 1"))
        expect_restore(host, second, "1 3")
        expect_restore(host, first, "1")
        print("the release's backup restores to a point in time")
        check_released_cli(host, released)
        print("the release's CLI is told to upgrade")

        new = start_cluster(hosts, binaries)
        new.cli("backup", "attach", offsite, "--node", new.name, stdin=recovery_key)
        create_database(new)
        expect_restore(new, second, "1 3")
        print("the release's backup restores to a point in time on a new cluster")


main()
