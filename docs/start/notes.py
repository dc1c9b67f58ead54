"""A small web application with an SQLite database and uploaded files, for the tutorial.

    python3 notes.py PORT

GET / lists the notes, and POST / adds one. PUT, GET and DELETE work on the files below /files/.
"""

import os
import sqlite3
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

# These two variables are all that it knows of litefs-py.
DATA = Path(os.environ.get("LITEFS_PY_APP_DATA", "."))
NODE = os.environ.get("LITEFS_PY_APP_NODE", "this machine")


def sql(statement: str, *values: str) -> list[tuple[str]]:
    with closing(sqlite3.connect(DATA / "notes.db", timeout=5)) as database, database:
        return database.execute(statement, values).fetchall()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/":
            notes = "".join(f"- {text}\n" for (text,) in sql("SELECT text FROM notes"))
            self.answer(200, f"Notes, served by {NODE}:\n{notes}".encode())
        elif self.file().is_file():
            self.answer(200, self.file().read_bytes())
        else:
            self.answer(404, b"no such file\n")

    def do_POST(self) -> None:
        sql("INSERT INTO notes VALUES (?)", self.body().decode())
        self.answer(201, b"saved\n")

    def do_PUT(self) -> None:
        self.file().write_bytes(self.body())
        self.answer(201, b"uploaded\n")

    def do_DELETE(self) -> None:
        self.file().unlink(missing_ok=True)
        self.answer(200, b"deleted\n")

    def file(self) -> Path:
        return DATA / "files" / Path(self.path).name

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def answer(self, status: int, content: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_request(self, code: object = "-", size: object = "-") -> None:
        print(self.command, self.path, code, file=sys.stderr)


if __name__ == "__main__":
    (DATA / "files").mkdir(exist_ok=True)
    sql("CREATE TABLE IF NOT EXISTS notes(text)")
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
