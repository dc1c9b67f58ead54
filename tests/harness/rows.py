"""A server that makes one change for each line that it gets, and answers with a line. rows.py PORT [SYNCHRONOUS]

    row     inserts a row into rows.db
    file    writes the file `file`
    append  appends to the file `log`, which stays open
    other   changes nothing

It works in $LITEFS_PY_APP_DATA. The processes whose ids follow the word are stopped just before the change.
"""

import ctypes
import os
import selectors
import signal
import socket
import sqlite3
import sys
from pathlib import Path


def answer(database, log, line):
    word, *pids = line.split()
    for pid in pids:
        for thread in os.listdir(f"/proc/{int(pid)}/task"):
            ctypes.CDLL(None).tgkill(int(pid), int(thread), signal.SIGSTOP)
    if word == b"row":
        database.execute("INSERT INTO t(x) VALUES (?)", ["x" * 100])
    elif word == b"file":
        Path("file").write_text("x")
    elif word == b"append":
        os.write(log, b"x")
    return b"done\n"


def serve(port, synchronous="NORMAL"):
    os.chdir(os.environ["LITEFS_PY_APP_DATA"])
    database = sqlite3.connect("rows.db", timeout=20, isolation_level=None)
    database.executescript(f"""
        PRAGMA journal_mode = wal; PRAGMA synchronous = {synchronous};
        CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, x TEXT)""")
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    listener = socket.create_server(("127.0.0.1", int(port)))
    waiting = selectors.DefaultSelector()
    waiting.register(listener, selectors.EVENT_READ)
    while True:
        for key, _ in waiting.select():
            if key.fileobj is listener:
                waiting.register(listener.accept()[0], selectors.EVENT_READ)
                continue
            try:
                line = key.fileobj.recv(100)
                if line:
                    key.fileobj.sendall(answer(database, log, line))
            except ConnectionError:
                line = b""
            if not line:
                waiting.unregister(key.fileobj).fileobj.close()


if __name__ == "__main__":
    serve(*sys.argv[1:])
