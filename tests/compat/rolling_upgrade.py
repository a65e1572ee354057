#!/usr/bin/env python3
"""Upgrades a cluster of three servers and three nodes one program at a time, as docs/operations/upgrade.md describes.

  rolling_upgrade.py RELEASED BINARIES

Fails if a replica restarts, a request to one fails (directly or through any node's ingress), or a write is refused after any step.
The two builds may have the same version number and the same cluster version.
"""

import http.client
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

sys.dont_write_bytecode = True
from hosts import ROOT, Host, sandbox, until  # noqa: E402

REPLICAS = 6
PROJECT = f"""project = "shop"
[service.web]
run = "busybox httpd -f -p $PORT"
replicas = {REPLICAS}
port = "auto"
health = "/page"
cpu = 0.1
memory = "32M"
"""
PAIR = """project = "pair"
[service.api]
run = "sleep 100000"
cpu = 0.1
[service.worker]
run = "sleep 100000"
cpu = 0.1
"""
WORKLOAD = "/v1/projects/shop/envs/prod/workloads/web"
DOMAIN = "web.prod.shop.localhost"


def fetch(address: str, domain: str = DOMAIN) -> str:
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request("GET", "/page", headers={"Host": domain})
        return connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException) as error:
        return f"{address}: {error!r}"
    finally:
        connection.close()


def replicas(host: Host) -> set[tuple[str, int, int, str]]:
    return {(row["id"], row["pid"], row["restarts"], row["phase"]) for row in host.get("/v1/allocations?project=shop")["items"]}


def versions(host: Host, role: str) -> list[str]:
    """Returns the versions of the servers or nodes that are in service."""
    if role == "agent":
        return [row["version"] for row in host.get("/v1/nodes")["items"] if row["phase"] == "up"]
    return [row["version"] for row in host.get("/v1/cluster")["servers"] if row["alive"] and row["role"] != "learner"]


def ingress(host: Host) -> str:
    return f"127.0.0.{host.number}:80"


def is_proxy_upgraded(host: Host) -> bool:
    """Returns whether the host's only proxy runs the installed binary."""
    is_installed = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            if f"\0proxy\0--dir\0{host.dir}/".encode() in (process / "cmdline").read_bytes():
                is_installed.append((process / "exe").samefile(host.dir / "bin/optimus"))
    return is_installed == [True]


def is_cluster_version_current(host: Host) -> bool:
    cluster = host.get("/v1/cluster")
    return {row["level"] for row in cluster["servers"]} == {cluster["version"]}


def expect_page(hosts: list[Host], domain: str) -> None:
    until(f"every ingress serves {domain}", lambda: all(fetch(ingress(host), domain) == "hello" for host in hosts))


def start_cluster(hosts: list[Host]) -> None:
    first = hosts[0]
    first.start("server")
    for host in hosts[1:]:
        host.start("server", "--join", first.cli("cluster", "join-token").strip())
    until("three servers vote", lambda: len(versions(first, "server")) == 3)
    for host in hosts:
        host.start("agent", "--join", first.cli("nodes", "join-token").strip())
    until("three nodes are up", lambda: len(versions(first, "agent")) == 3)
    (ROOT / "project").mkdir()
    (ROOT / "project/optimus.toml").write_text(PROJECT)
    (ROOT / "project/page").write_text("hello")
    first.cli("domains", "set", "--acme", "off", "--base-domain", "localhost")
    first.cli("deploy", ROOT / "project", "--env", "prod")
    expect_page(hosts, DOMAIN)
    (ROOT / "pair").mkdir()
    (ROOT / "pair/optimus.toml").write_text(PAIR)
    for version in ("one", "two"):
        (ROOT / "pair/version").write_text(version)
        first.cli("deploy", ROOT / "pair", "--env", "prod")
    first.cli("restart", "pair/prod/worker")


def roll_back_pair(host: Host) -> None:
    """Rolls back a deploy from before the upgrade, as a unit."""
    host.cli("rollback", "pair/prod/worker", "--all", "--yes")
    for name in ("api", "worker"):
        assert host.cli("exec", f"pair/prod/{name}-0", "--", "cat", "version") == "one", name
    history = [(row["kind"], row["status"], len(row["workloads"])) for row in host.get("/v1/changes?project=pair")["items"]]
    assert history == [("rollback", "live", 2), ("restart", "done", 1), ("deploy", "rolled_back", 2), ("deploy", "live", 2)], history


def restart(host: Host, role: str, expected_versions: list[str]) -> None:
    host.stop(role)
    host.start(role)
    until(f"the {role} of {host.name} is back", lambda: sorted(versions(host, role)) == sorted(expected_versions))
    if role == "agent":
        until(f"the new proxy of {host.name} has replaced the old one", lambda: is_proxy_upgraded(host))
    # An unchanged version number does not show that the agents have reconnected, but a command in each replica does.
    for replica in range(REPLICAS):
        until(f"web-{replica} runs a command", lambda: host.cli("exec", f"shop/prod/web-{replica}", "--", "cat", "page"))  # noqa: B023


def upgrade(hosts: list[Host], binaries: Path) -> None:
    before = replicas(hosts[0])
    assert len(before) == REPLICAS, before
    old_version = hosts[0].get("/v1/version")["version"]
    for role in ("server", "agent"):
        for done, host in enumerate(hosts, 1):
            host.install(binaries)
            new_version = host.cli("--version").split()[1]
            restart(host, role, [new_version] * done + [old_version] * (len(hosts) - done))
            for writer in hosts:
                writer.cli("secret", "set", "shop/prod/UNUSED", stdin=f"{role} {done}")
            until("the same replicas are ready", lambda: replicas(host) == before)  # noqa: B023
            print(f"upgraded the {role} of {host.name}", flush=True)
    until("the cluster version is the highest that the servers support", lambda: is_cluster_version_current(hosts[0]))
    assert replicas(hosts[0]) == before
    roll_back_pair(hosts[0])


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    released, binaries = (Path(arg).resolve() for arg in sys.argv[1:])
    with sandbox(binaries) as hosts:
        hosts += [Host(number, released) for number in (1, 2, 3)]
        start_cluster(hosts)
        addresses = [url.removeprefix("http://") for url in hosts[0].get(WORKLOAD)["endpoints"]]
        assert len(addresses) == REPLICAS, addresses
        addresses += map(ingress, hosts)
        answers: list[str] = []
        stop = threading.Event()

        def send_requests() -> None:
            while not stop.is_set():
                answers.extend(fetch(address) for address in addresses)
                time.sleep(0.05)

        client = threading.Thread(target=send_requests, daemon=True)
        client.start()
        upgrade(hosts, binaries)
        stop.set()
        client.join()
        assert set(answers) == {"hello"}, set(answers)
        # The new proxies must also accept new routes to the replicas that the old release started.
        hosts[0].cli("domains", "set", "--base-domain", "upgraded.localhost")
        expect_page(hosts, "web.prod.shop.upgraded.localhost")
        print(f"no replica restarted, and all {len(answers)} requests succeeded")


main()
