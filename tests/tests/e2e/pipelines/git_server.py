"""Serves the repositories in a directory with git's own HTTP backend, and prints the port.

Usage: git_server.py ADDRESS DIRECTORY
"""

import http.server
import socketserver
import subprocess
import sys


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        request = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        variables = {
            "PATH": "/usr/bin:/bin",
            "GIT_PROJECT_ROOT": sys.argv[2],
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            # The backend accepts pushes only from a named user.
            "REMOTE_USER": "owner",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
        }
        output = subprocess.run(["git", "http-backend"], input=request, env=variables, stdout=subprocess.PIPE).stdout
        head, _, body = output.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self.send_response_only(int(headers.pop("Status", "200").split()[0]))
        headers["Content-Length"] = str(len(body))
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET


# HTTPServer would wait for a reverse DNS lookup of the address.
with socketserver.ThreadingTCPServer((sys.argv[1], 0), Handler) as server:
    print(server.server_address[1], flush=True)
    server.serve_forever()
