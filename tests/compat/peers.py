"""The git host and the notification receiver that a fixture's cluster connects to."""

import base64
import hmac
import json
import os
import subprocess
import threading
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from hosts import KEPT

# Fixtures store these values, so they must not change.
PORT = 7700
REPOSITORY = KEPT / "blog"
REPOSITORY_URL = f"http://127.0.0.1:{PORT}/blog/.git"
RECEIVER_URL = f"http://127.0.0.1:{PORT}/alerts"
GIT_CREDENTIALS = "reader:throw-away-token"


@dataclass
class Notification:
    headers: Message
    body: bytes

    def is_signed_with(self, secret: str) -> bool:
        key = base64.b64decode(secret.strip().removeprefix("whsec_"))
        signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.".encode() + self.body
        return f"v1,{base64.b64encode(hmac.digest(key, signed, 'sha256')).decode()}" in self.headers["webhook-signature"].split()


notifications: list[Notification] = []


def notified_alerts() -> list[Any]:
    return [alert for notification in notifications for alert in json.loads(notification.body)["alerts"]]


def git(*args: str, stdin: bytes = b"", env: dict[str, str] | None = None) -> bytes:
    """Runs git in the repository, without the configuration of the user or the system."""
    env = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"} | (env or {})
    return subprocess.run(["git", *args], cwd=REPOSITORY, env=env, input=stdin, stdout=subprocess.PIPE, check=True).stdout


def commit(message: str, files: dict[str, str]) -> None:
    if not REPOSITORY.exists():
        REPOSITORY.mkdir()
        git("init", "--initial-branch=main", "--template=")
    for name, text in files.items():
        (REPOSITORY / name).write_text(text)
    git("add", ".")
    git("-c", "user.name=Author", "-c", "user.email=author@example.com", "commit", "-m", message)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/alerts":
            notifications.append(Notification(self.headers, body))
            self.wfile.write(b"HTTP/1.0 204 No Content\r\n\r\n")
        elif self.headers["Authorization"] == f"Basic {base64.b64encode(GIT_CREDENTIALS.encode()).decode()}":
            self.serve_git(body)
        else:
            self.wfile.write(b'HTTP/1.0 401 Unauthorized\r\nWWW-Authenticate: Basic realm="git"\r\n\r\n')

    do_GET = do_POST

    def serve_git(self, body: bytes) -> None:
        path, _, query = self.path.partition("?")
        request = {
            "GIT_PROJECT_ROOT": str(KEPT),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
        }
        response = git("http-backend", stdin=body, env=request)
        # A CGI response starts with a status only if the request failed.
        if not response.startswith(b"Status: "):
            response = b"200 OK\r\n" + response
        self.wfile.write(b"HTTP/1.0 " + response.removeprefix(b"Status: "))


def start() -> None:
    """Serves until the script exits."""
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever, daemon=True).start()
