"""Runs the script of the GitHub Action against a local OIDC issuer, which also stands in for the runner's token endpoint.

Usage: github_action.py OPTIMUS
"""

import base64
import hashlib
import io
import json
import os
import platform
import re
import shlex
import ssl
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import urllib.parse
import urllib.request
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support import WAIT_SECONDS, Cli

ACTION = Path(__file__).resolve().parents[2] / ".github/actions/deploy"
PROJECT = 'project = "shop"\nname = "web"\nport = "auto"\nrun = ["sh", "-c", "exec python3 -m http.server $PORT"]\n'

cli = Cli(sys.argv[1])


def openssl(arguments: str, stdin: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *arguments.split()], input=stdin, capture_output=True, check=True).stdout


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer(BaseHTTPRequestHandler):
    """The bearer token of a token request is the branch that the workflow runs on."""

    url = ""

    def do_GET(self) -> None:
        request = urllib.parse.urlsplit(self.path)
        body: dict[str, object]
        if request.path == "/token":
            body = {"value": self.token(urllib.parse.parse_qs(request.query)["audience"][0])}
        elif request.path == "/keys":
            modulus = bytes.fromhex(openssl("rsa -in key.pem -noout -modulus").decode().split("=")[1])
            body = {"keys": [{"kty": "RSA", "alg": "RS256", "use": "sig", "kid": "1", "e": "AQAB", "n": base64url(modulus)}]}
        else:
            body = {"issuer": self.url, "jwks_uri": f"{self.url}/keys", "id_token_signing_alg_values_supported": ["RS256"]}
        data = json.dumps(body).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def token(self, audience: str) -> str:
        now, ref = int(time.time()), "refs/heads/" + self.headers["Authorization"].removeprefix("Bearer ")
        claims = {"iss": self.url, "aud": audience, "sub": f"repo:team/shop:ref:{ref}", "repository": "team/shop", "ref": ref}
        times = {"iat": now, "exp": now + 300, "jti": str(uuid.uuid4())}
        signed = ".".join(base64url(json.dumps(part).encode()) for part in ({"alg": "RS256", "typ": "JWT", "kid": "1"}, claims | times))
        return f"{signed}.{base64url(openssl('dgst -sha256 -sign key.pem', signed.encode()))}"


def start_issuer() -> None:
    request = "req -x509 -newkey rsa:2048 -nodes -days 2"
    openssl(f"{request} -subj /CN=ca -keyout ca-key.pem -out ca.pem")
    extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    openssl(f"{request} -subj /CN=issuer -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca-key.pem {extensions}")
    server = ThreadingHTTPServer(("127.0.0.1", 0), Issuer)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("cert.pem", "key.pem")
    server.socket = context.wrap_socket(server.socket, server_side=True)
    Issuer.url = f"https://127.0.0.1:{server.server_port}"
    threading.Thread(target=server.serve_forever, daemon=True).start()


def write_release() -> None:
    """The packaged program is a script that runs the binary under test, because compressing a debug build is slow."""
    name = f"optimus-client-1.0.0-linux-{'amd64' if platform.machine() == 'x86_64' else 'arm64'}"
    program = f'#!/bin/sh\nexec {shlex.quote(cli.program)} "$@"\n'.encode()
    entry = tarfile.TarInfo(f"{name}/optimus")
    entry.size, entry.mode = len(program), 0o755
    archive = Path(f"{name}.tar.gz")
    with tarfile.open(archive, "w:gz") as tar:
        tar.addfile(entry, io.BytesIO(program))
    Path("SHA256SUMS").write_text(f"{hashlib.sha256(archive.read_bytes()).hexdigest()}  {archive}\n")


def run_action(branch: str, **given: str) -> tuple[subprocess.CompletedProcess[str], str]:
    """Sets the variables as action.yml does, with its defaults. Returns the script's result and its outputs."""
    metadata = (ACTION / "action.yml").read_text()
    cluster = cli.json("cluster")
    inputs = dict(re.findall(r"^  ([\w-]+):\n    description: .*\n    default: (.*)$", metadata, re.MULTILINE))
    inputs |= {"release": os.getcwd(), "server": f"https://{cluster['servers'][0]['api']}", "environment": "prod"}
    inputs |= {"ca": hashlib.sha256(ssl.PEM_cert_to_DER_cert(cluster["ca_pem"])).hexdigest(), "path": "the shop"} | given
    env = {variable: inputs.get(name, "") for variable, name in re.findall(r"(INPUT_\w+): \$\{\{ inputs\.([\w-]+) }}", metadata)}
    env |= {
        "PATH": os.environ["PATH"],
        "SSL_CERT_FILE": os.path.abspath("ca.pem"),
        "RUNNER_TEMP": os.getcwd(),
        "GITHUB_ACTION_PATH": str(ACTION),
        "GITHUB_OUTPUT": "outputs",
        "GITHUB_PATH": "path",
        "ACTIONS_ID_TOKEN_REQUEST_URL": f"{Issuer.url}/token?api-version=2.0",
        "ACTIONS_ID_TOKEN_REQUEST_TOKEN": branch,
        "OPTIMUS_TOKEN": "left-over-on-the-runner",
    }
    Path("outputs").write_text("")
    done = subprocess.run(["bash", ACTION / "deploy.sh"], env=env, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    return done, Path("outputs").read_text()


def main() -> None:
    start_issuer()
    write_release()
    Path("the shop").mkdir()
    Path("the shop/optimus.toml").write_text(PROJECT)
    cli.run("access", "users", "add", "ci", "--no-password", "--role", "developer", "--in", "shop")
    provider = f"--issuer {Issuer.url} --ca-file ca.pem --client-id optimus --acts-as ci --no-secret --strict"
    cli.run(*f"access providers set github {provider} --require repository=team/shop --require ref=refs/heads/main".split())

    done, outputs = run_action("feature")
    assert done.returncode == 4 and not outputs and not cli.json("status")["workloads"], done
    done, outputs = run_action("main", server="")
    assert "the input server is required" in done.stderr and done.returncode != 0, done

    done, outputs = run_action("main")
    assert done.returncode == 0, done
    (workload,) = cli.json("status")["workloads"]
    assert workload["environment"] == "prod" and outputs == f"url={workload['urls'][0]}\n", (outputs, workload)
    assert urllib.request.build_opener(urllib.request.ProxyHandler({})).open(workload["endpoints"][0]).status == 200
    assert any(record["who"] == "user ci" and record["verb"] == "deploy" for record in cli.audit())
    assert not list(Path().glob("optimus.*/config/optimus/contexts/*.json")), "the session is left on the runner"

    done, outputs = run_action("main", project="blog")
    assert done.returncode == 3 and not outputs, done
    assert re.search(r"::stop-commands::(\w{32})\n.*error.*\n::\1::\n$", done.stdout, re.DOTALL), done

    check_failing_job()
    check_protected_environment()


def check_failing_job() -> None:
    Path("job").mkdir()
    for status, expected in [(3, 6), (3, 6), (0, 0)]:
        run = f'run = ["sh", "-c", "sleep 1; exit {status}"]'
        Path("job/optimus.toml").write_text(f'project = "shop"\n[job.migrate]\n{run}\nruns.retries = 0\n')
        done, _ = run_action("main", path="job")
        assert done.returncode == expected, done


def check_protected_environment() -> None:
    cli.run("env", "set", "prod", "--project", "shop", "--protected")
    Path("the shop/optimus.toml").write_text(f'{PROJECT}env.VERSION = "2"\n')
    done, outputs = run_action("main", **{"until-live": "false"})
    assert done.returncode == 0, done
    done, outputs = run_action("main", timeout="1s")
    assert done.returncode == 7 and "optimus approve shop/prod/web" in done.stdout and not outputs, done

    approver = threading.Timer(3, cli.run, ["approve", "shop/prod/web", "--no-wait"])
    approver.start()
    done, outputs = run_action("main")
    assert done.returncode == 0 and cli.json("deployments")["items"][0]["phase"] == "done", done
    approver.join()


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    main()
