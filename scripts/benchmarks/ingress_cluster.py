"""Runs a real cluster for `scripts/bench ingress`: one server, and two agents that each start `optimus proxy`.

Node 0 is the ingress. Route N leads to an nginx replica on node N, so route 1 crosses the tunnel. The ingress has its default
settings, which include the access log.
"""

import contextlib
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from ingress_peers import BIN, HTTPS_PORT, host, pinned

OPTIMUS = str(BIN / "optimus")
NODES = 2
START_TIMEOUT = 120
NGINX = """daemon off; master_process off; pid nginx.pid; events {}
http {
  access_log off; keepalive_requests 1000000000;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server { listen {{ port }}; return 200 "ok"; }
}"""


class Cli:
    """Runs `optimus` with its files in one directory."""

    def __init__(self, directory: Path) -> None:
        self.dir = directory
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "OPTIMUS_CONTAINER_ENGINE": str(directory / "none")}

    def run(self, *arguments: str) -> str:
        done = subprocess.run([OPTIMUS, *arguments], cwd=self.dir, env=self.environment, capture_output=True, text=True)
        if done.returncode:
            raise ChildProcessError(f"`optimus {' '.join(arguments)}` failed:\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    @contextlib.contextmanager
    def daemon(self, cpus: list[int], *arguments: str) -> Iterator[int]:
        command = pinned(cpus, [OPTIMUS, *arguments])
        with open(self.dir / "log", "a") as log, subprocess.Popen(command, env=self.environment, stdout=log, stderr=log) as process:
            try:
                yield process.pid
            finally:
                process.kill()

    def wait(self, probe: Callable[[], object]) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            try:
                probe()
                return
            except OSError as error:
                if time.monotonic() > deadline:
                    raise SystemExit(f"bench: the cluster did not start: {error}\n{(self.dir / 'log').read_text()}") from error
                time.sleep(0.2)


def project_file(cpus: list[int]) -> str:
    command = " ".join(pinned(cpus, ['nginx -e stderr -p "$HOME" -c "$OPTIMUS_FILES/nginx.conf"']))
    services = (
        f"""[service.app-{number}]
run = {json.dumps(command)}
cpu = "0.1..{len(cpus)}"  # the default limit would throttle the backend
domain = "{host(number)}"
constraints = ["node.name = node-{number}"]
files."nginx.conf".text = {json.dumps(NGINX)}
"""
        for number in range(NODES)
    )
    return 'project = "bench"\n' + "".join(services)


@contextlib.contextmanager
def cluster(directory: Path, proxy_cpus: list[int], other_cpus: list[int], probe: Callable[[], object]) -> Iterator[list[int]]:
    """Runs the cluster from the moment that `probe` succeeds until the block ends, and yields the IDs of its processes.

    The parent directory contains cert.pem and key.pem.
    """
    cli = Cli(directory)
    for path in (directory, directory.parent):
        path.chmod(0o711)  # replicas run as other users
    (directory / "project").mkdir()
    (directory / "project/optimus.toml").write_text(project_file(other_cpus))
    with contextlib.ExitStack() as stack:
        listen = ["--api-listen=127.0.0.1:7600", "--agent-listen=127.0.0.1:7601"]
        server = stack.enter_context(cli.daemon(proxy_cpus, "server", f"--data-dir={directory}/server", *listen))
        cli.wait(lambda: cli.run("domains", "set", "--acme=off"))
        cli.run("domains", "cert", "add", "bench", "--cert=../cert.pem", "--key=../key.pem")
        agents = []
        for number in range(NODES):
            data, ip = f"--data-dir={directory}/node-{number}", f"127.0.0.{number + 1}"
            listen = [f"--http-listen={ip}:80", f"--https-listen={ip}:{HTTPS_PORT}", f"--ports=2{number}000-2{number}999"]
            join = [f"--name=node-{number}", f"--join={cli.run('nodes', 'join-token')}"]
            stack.callback(cli.run, "teardown", "--yes", "--purge", data)
            agents.append(stack.enter_context(cli.daemon(proxy_cpus, "agent", data, *listen, *join)))
        cli.run("deploy", "project", f"--timeout={START_TIMEOUT}s")
        cli.wait(probe)
        proxies = [int(subprocess.check_output(["pgrep", "-P", str(agent), "-x", "optimus-proxy"])) for agent in agents]
        yield [server, *agents, *proxies]
