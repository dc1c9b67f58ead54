"""A web application that must run only once: it counts in memory, and records each count in a database and in a file.

    counter.py PORT [--proxy-protocol] [--child] [--everywhere]

A second writer shows as a count that is there twice. Like Gitea, it exits if another instance holds its lock file.

    /           who answers            /count      counts once
    /health     200, until /sicken     /hold       leaves a write transaction open
    /echo       returns the rest of the connection, until the client has closed its half
"""

import fcntl
import json
import os
import socketserver
import sqlite3
import sys
import threading

DATA = os.environ["LITEFS_PY_APP_DATA"]
WHO = {"node": os.environ["LITEFS_PY_APP_NODE"], "epoch": int(os.environ["LITEFS_PY_APP_EPOCH"])}


class Counter:
    def __init__(self):
        self.mutex, self.is_healthy = threading.Lock(), True
        self.lock = open(f"{DATA}/lock", "w")
        fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self.log = os.open(f"{DATA}/counts.log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self.database = sqlite3.connect(
            f"{DATA}/counts.db", timeout=10, isolation_level=None, check_same_thread=False
        )
        self.database.execute("CREATE TABLE IF NOT EXISTS counts(n, epoch)")
        self.count = self.database.execute("SELECT count(*) FROM counts").fetchone()[0]

    def insert(self):
        try:
            self.database.execute(
                "INSERT INTO counts VALUES (?, ?)", (self.count + 1, WHO["epoch"])
            )
        except sqlite3.Error as error:
            return {"database": str(error)}
        self.count += 1
        return {"count": self.count}

    def append(self):
        try:
            os.write(self.log, f"{WHO['epoch']}\n".encode())
            os.fsync(self.log)
        except OSError as error:
            return {"file": str(error)}
        return {}

    def answer(self, path):
        if path == "/count":
            with self.mutex:
                return self.insert() | self.append()
        if path == "/hold":
            self.database.execute("BEGIN IMMEDIATE")
        self.is_healthy &= path != "/sicken"
        return {}


class Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        header = self.rfile.readline().decode().strip() if "--proxy-protocol" in sys.argv else None
        while words := self.rfile.readline().decode().split():
            while self.rfile.readline().strip():
                pass
            if words[1] == "/echo":
                self.wfile.write(self.rfile.read())
                return
            answer = {**WHO, "pid": os.getpid(), "header": header, **counter.answer(words[1])}
            body = json.dumps(answer).encode()
            status = "200 OK" if counter.is_healthy or words[1] != "/health" else "503 Sick"
            head = f"HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
            self.wfile.write(f"{head}\r\n\r\n".encode() + body)


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


if __name__ == "__main__":
    print("started", json.dumps(WHO), flush=True)
    # The work is done by a process that has left its parent's session, as the workers of some servers do.
    if "--child" in sys.argv:
        if os.fork():
            os.wait()
            sys.exit(1)
        os.setsid()
    counter = Counter()
    host = "0.0.0.0" if "--everywhere" in sys.argv else "127.0.0.1"
    Server((host, int(sys.argv[1])), Handler).serve_forever()
