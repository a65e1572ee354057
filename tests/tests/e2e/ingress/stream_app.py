"""Answers `/stream` with a response that never ends."""

import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        while self.path == "/stream":
            self.wfile.write(b"streaming\n")
            time.sleep(0.2)


print("streaming", flush=True)
ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
