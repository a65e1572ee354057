"""The application of `scripts/bench soak`. The service `web` reports its version, and `store` keeps numbered rows."""

import contextlib
import http.server
import os
import traceback
import urllib.request
from pathlib import Path

VERSION = int(Path("version").read_text())


def database_rows(new_row: str) -> str:
    import psycopg2  # type: ignore[import-untyped]

    with contextlib.closing(psycopg2.connect(os.environ["DATABASE_URL"])) as connection, connection, connection.cursor() as cursor:
        cursor.execute("create table if not exists written (n text)")
        cursor.execute("insert into written values (%s) returning n" if new_row else "select n from written", [new_row])
        return " ".join(row for (row,) in cursor)


def volume_rows(new_row: str) -> str:
    path = Path(os.environ["OPTIMUS_VOLUME_DATA"], "rows")
    with path.open("a") as rows:
        rows.write(f"{new_row} ")
    return new_row or path.read_text()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = f"{VERSION} {os.environ.get('SETTING')} {os.environ.get('TOKEN')}"
        match self.path.split("/")[1:]:
            case ["database", row]:
                body = database_rows(row)
            case ["volume", row]:
                body = volume_rows(row)
            case ["upstream", _]:
                urllib.request.urlopen(os.environ["UPSTREAM"]).close()
            case ["exception", name]:
                try:
                    raise LookupError(f"no item {name} in {body}")
                except LookupError:
                    traceback.print_exc()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
