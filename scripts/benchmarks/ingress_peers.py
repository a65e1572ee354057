"""Configures the proxies that `scripts/bench ingress` compares.

All get the same certificate and routes, keep their upstream connections alive, and write no access log. Each route has its own
upstream, as separate services do.
"""

import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
BIN = Path(os.environ.get("OPTIMUS_BIN", TARGET / "bench-fast")).resolve()
HTTPS_PORT = 8443
BACKEND_PORT = 8080
LISTEN = f"127.0.0.1:{HTTPS_PORT}"
BACKEND = f"127.0.0.1:{BACKEND_PORT}"
# The number of idle upstream connections per route, which is the limit of the Optimus proxy.
UPSTREAM_IDLE_MAX = 512
# No connection may be closed as idle before the memory has been measured.
IDLE_SECONDS = 600


@dataclass(frozen=True)
class Setup:
    """The inputs of a configuration. The directory contains cert.pem and key.pem."""

    dir: Path
    routes: int
    connections: int
    threads: int

    def write(self, name: str, text: str) -> str:
        (self.dir / name).write_text(text)
        return str(self.dir / name)


def host(number: int) -> str:
    return f"app-{number}.bench.test"


def pinned(cpus: list[int], command: list[str]) -> list[str]:
    return ["taskset", "--cpu-list", ",".join(map(str, cpus)), *command]


def optimus(setup: Setup) -> list[str]:
    return [str(BIN / "proxy_bench"), str(setup.dir), LISTEN, str(BACKEND_PORT), str(setup.routes)]


def haproxy(setup: Setup, logs: bool = False) -> list[str]:
    # The standard output is a file.
    logging = "  log stdout format raw local0\n  option httplog\n" if logs else ""
    pem = setup.write("both.pem", (setup.dir / "cert.pem").read_text() + (setup.dir / "key.pem").read_text())
    hosts = setup.write("hosts.map", "".join(f"{host(n)} app-{n}\n" for n in range(setup.routes)))
    backends = "".join(f"backend app-{n}\n  server replica {BACKEND}\n" for n in range(setup.routes))
    # HAProxy wants two file descriptors per connection, which idle ones do not need.
    config = f"""global
  nbthread {setup.threads}
  maxconn {setup.connections}
  no strict-limits
defaults
  mode http
{logging}  option forwardfor
  http-reuse always
  timeout connect 5s
  timeout client {IDLE_SECONDS}s
  timeout server {IDLE_SECONDS}s
frontend https
  bind {LISTEN} ssl crt {pem} alpn h2,http/1.1
  use_backend %[req.hdr(host),field(1,:),lower,map({hosts})]
{backends}"""
    return ["haproxy", "-db", "-f", setup.write("haproxy.cfg", config)]


def nginx_command(setup: Setup, http: str) -> list[str]:
    temporary = "".join(f"{kind}_temp_path {setup.dir}/{kind};\n" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # nginx starts to close idle connections when fewer than a sixteenth of its slots are free.
    config = f"""daemon off;
pid {setup.dir}/nginx.pid;
worker_processes {setup.threads};
events {{ worker_connections {setup.connections * 9 // 8}; }}
http {{
access_log off;
keepalive_requests 1000000000;
keepalive_timeout {IDLE_SECONDS}s;
{temporary}{http}
}}
"""
    return ["nginx", "-e", "stderr", "-p", str(setup.dir), "-c", setup.write("nginx.conf", config)]


def backend(setup: Setup) -> list[str]:
    return nginx_command(setup, f'server {{ listen {BACKEND} backlog=4096; return 200 "ok"; }}')


def nginx(setup: Setup) -> list[str]:
    routes = "".join(
        f"upstream app-{n} {{ server {BACKEND}; keepalive {UPSTREAM_IDLE_MAX}; keepalive_requests 1000000000; }}\n"
        f"server {{ listen {LISTEN} ssl http2; server_name {host(n)}; location / {{ proxy_pass http://app-{n}; }} }}\n"
        for n in range(setup.routes)
    )
    # Only the default server has the certificate, because nginx would otherwise load it once per route.
    http = f"""server_names_hash_max_size 8192;
ssl_protocols TLSv1.2 TLSv1.3;
proxy_http_version 1.1;
proxy_set_header Connection "";
proxy_set_header Host $host;
proxy_set_header X-Forwarded-For $remote_addr;
server {{
  listen {LISTEN} ssl http2 default_server;
  ssl_certificate {setup.dir}/cert.pem;
  ssl_certificate_key {setup.dir}/key.pem;
  return 404;
}}
{routes}"""
    return nginx_command(setup, http)


def caddy(setup: Setup) -> list[str]:
    transport = {"protocol": "http", "keep_alive": {"max_idle_conns_per_host": UPSTREAM_IDLE_MAX}}
    handler = {"handler": "reverse_proxy", "upstreams": [{"dial": BACKEND}], "transport": transport}
    server = {
        "listen": [LISTEN],
        "protocols": ["h1", "h2"],
        "idle_timeout": f"{IDLE_SECONDS}s",
        "automatic_https": {"disable": True},
        "tls_connection_policies": [{}],
        "routes": [{"match": [{"host": [host(n)]}], "handle": [handler], "terminal": True} for n in range(setup.routes)],
    }
    files = [{"certificate": f"{setup.dir}/cert.pem", "key": f"{setup.dir}/key.pem"}]
    config = {
        "admin": {"disabled": True},
        "logging": {"logs": {"default": {"level": "ERROR"}}},
        "apps": {"http": {"servers": {"bench": server}}, "tls": {"certificates": {"load_files": files}}},
    }
    return ["caddy", "run", "--config", setup.write("caddy.json", json.dumps(config))]


def traefik(setup: Setup) -> list[str]:
    routers = {f"app-{n}": {"rule": f"Host(`{host(n)}`)", "service": f"app-{n}", "tls": {}} for n in range(setup.routes)}
    services = {name: {"loadBalancer": {"servers": [{"url": f"http://{BACKEND}"}]}} for name in routers}
    certificates = [{"certFile": f"{setup.dir}/cert.pem", "keyFile": f"{setup.dir}/key.pem"}]
    config = {"http": {"routers": routers, "services": services}, "tls": {"certificates": certificates}}
    return [
        "traefik",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        f"--entrypoints.https.address={LISTEN}",
        f"--entrypoints.https.transport.respondingtimeouts.idletimeout={IDLE_SECONDS}s",
        f"--serverstransport.maxidleconnsperhost={UPSTREAM_IDLE_MAX}",
        f"--providers.file.filename={setup.write('routes.yml', json.dumps(config))}",  # JSON is valid YAML
    ]


# Each function writes a configuration and returns the command that serves it.
PROXIES: dict[str, Callable[[Setup], list[str]]] = {
    "optimus": optimus,
    "haproxy": haproxy,
    "nginx": nginx,
    "caddy": caddy,
    "traefik": traefik,
}
