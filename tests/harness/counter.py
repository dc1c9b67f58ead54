"""A web application that must run only once: it counts in memory, and records each count in a database and in a file.

    counter.py PORT [--proxy-protocol] [--child] [--everywhere] [--signals] [--no-lock] [--second-port PORT]

A second writer shows as a count that is there twice. Like Gitea, it exits if another instance holds its lock file.

    /           who answers            /count      counts once
    /health     200, until /sicken     /hold       leaves a write transaction open
    /echo       returns the rest of the connection, until the client has closed its half
    /download   sends 24 MiB           /refuse     answers 413, and closes without reading on
    /reset      resets the connection  /upload     prints how the rest of the connection ends
"""

import fcntl
import json
import os
import signal
import socket
import socketserver
import sqlite3
import struct
import sys
import threading

DATA = os.environ["LITEFS_PY_APP_DATA"]
WHO = {"node": os.environ["LITEFS_PY_APP_NODE"], "epoch": int(os.environ["LITEFS_PY_APP_EPOCH"])}


class Counter:
    def __init__(self):
        self.mutex, self.is_healthy = threading.Lock(), True
        self.lock = open(f"{DATA}/lock", "w")
        if "--no-lock" not in sys.argv:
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
            if last_act := getattr(self, f"end_with_{words[1][1:]}", None):
                last_act()
                return
            answer = {**WHO, "pid": os.getpid(), "header": header, **counter.answer(words[1])}
            answer["port"] = self.server.server_address[1]
            answer["client"] = self.client_address[0]
            body = json.dumps(answer).encode()
            status = "200 OK" if counter.is_healthy or words[1] != "/health" else "503 Sick"
            head = f"HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
            self.wfile.write(f"{head}\r\n\r\n".encode() + body)

    def end_with_echo(self):
        self.wfile.write(self.rfile.read())

    def end_with_download(self):
        # With SO_SNDBUFFORCE, the kernel takes all of it, however slow the client is.
        self.connection.setsockopt(socket.SOL_SOCKET, 32, 32 << 20)
        self.wfile.write(bytes(24 << 20))
        say("download sent")

    def end_with_refuse(self):
        self.wfile.write(b"HTTP/1.1 413 Too large\r\n\r\n")

    def end_with_reset(self):
        self.wfile.write(b"half")
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        os.close(self.connection.detach())

    def end_with_upload(self):
        self.wfile.write(b"!")
        try:
            self.rfile.read()
            say("upload complete")
        except ConnectionResetError:
            say("upload reset")


def say(line):
    os.write(1, f"{line}\n".encode())


def on_signal(number, _):
    say(f"got {signal.Signals(number).name}")
    if number == signal.SIGTERM:
        os._exit(0)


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
    if "--signals" in sys.argv:
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
            signal.signal(number, on_signal)
    if "--second-port" in sys.argv:
        second = Server((host, int(sys.argv[sys.argv.index("--second-port") + 1])), Handler)
        threading.Thread(target=second.serve_forever, daemon=True).start()
    Server((host, int(sys.argv[1])), Handler).serve_forever()
