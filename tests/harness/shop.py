"""A shop that is deployed on a `dev` cluster, and a customer who orders all the time.

Run as a program, this is the shop: `shop.py [HOST:]PORT VERSION [FLAW [FILE]]`. Each start records its version in the
database, as a migration would. The flaws are:

- `broken`: it destroys its orders, and exits;
- `unhealthy`: it takes orders, but fails its health check;
- `slow`: like `unhealthy`, until FILE exists;
- `fails`: like `unhealthy`, but it exits when FILE exists;
- `late`: it works until FILE exists, and exits from then on;
- `brief`: it works for a second, and exits;
- `local`: it exits at once if FILE is a part of its directory's path;
- `tcp` and `udp`: it fetches one order from a `Queue` on the port FILE, acknowledges it, and exits;
- `unix`: it fetches one order from the Unix socket FILE, acknowledges it, and exits when that connection ends;
- `alone`: like `broken`, after it has talked to itself, and has found the port FILE closed.
"""

import json
import os
import select
import shlex
import signal
import socket
import sqlite3
import sys
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

SOCKET_TYPES = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


def fetch_order(database: sqlite3.Connection, kind: int, port: int) -> None:
    with socket.socket(type=kind) as queue:
        queue.connect(("127.0.0.1", port))
        queue.send(b"next")
        # A datagram can get lost.
        while not select.select([queue], [], [], 0.2)[0]:
            if kind == socket.SOCK_DGRAM:
                queue.send(b"next")
        with database:
            database.execute("insert into orders values (?)", (int(queue.recv(100)),))
        queue.send(b"done")


def talk_to_itself(closed_port: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()
    with socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        datagrams.bind(("127.0.0.1", 0))
        datagrams.sendto(b"hello", datagrams.getsockname())
        datagrams.recv(100)
    with socket.socket() as client:
        assert client.connect_ex(("127.0.0.1", closed_port))


def serve(address, version, flaw="", file=""):
    host, _, port = address.rpartition(":")
    if flaw == "local" and file in os.environ["LITEFS_PY_APP_DATA"]:
        sys.exit("this machine lacks something")
    database = sqlite3.connect(Path(os.environ["LITEFS_PY_APP_DATA"]) / "shop.db", timeout=20)
    with database:
        database.execute("create table if not exists orders(id)")
        database.execute("create table if not exists starts(version)")
        database.execute("insert into starts values (?)", (version,))
        if flaw in ("broken", "alone"):
            database.execute("delete from orders")
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    if flaw in SOCKET_TYPES:
        fetch_order(database, SOCKET_TYPES[flaw], int(file))
    if flaw == "unix":
        with socket.socket(socket.AF_UNIX) as queue:
            queue.connect(file)
            with database:
                database.execute("insert into orders values (?)", (int(queue.recv(100)),))
            queue.send(b"done")
            queue.recv(1)
    if flaw == "alone":
        talk_to_itself(int(file))
    if flaw in ("broken", "alone", "unix", *SOCKET_TYPES):
        sys.exit("the migration has failed")
    if flaw == "brief":
        threading.Timer(1, os._exit, [1]).start()
    with socket.create_server((host or "127.0.0.1", int(port))) as server:
        server.settimeout(0.02)
        while not stopping.is_set() and not (flaw in ("late", "fails") and Path(file).exists()):
            try:
                connection, _ = server.accept()
            except TimeoutError:
                continue
            # A guard resets a connection that another instance has accepted sooner.
            with connection, suppress(ConnectionResetError):
                request = connection.recv(1000).decode()
                if request.startswith("GET"):
                    is_ill = flaw in ("unhealthy", "fails") or (
                        flaw == "slow" and not Path(file).exists()
                    )
                    status = "500 No" if is_ill else "200 OK"
                    connection.sendall(f"HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n".encode())
                elif request.startswith("?"):
                    query = "select count(*) from orders where id = ?"
                    (count,) = database.execute(query, (int(request[1:]),)).fetchone()
                    connection.sendall(b"%d" % count)
                elif request:
                    with database:
                        database.execute("insert into orders values (?)", (int(request),))
                    connection.sendall(version.encode())


class Customer:
    """Places one order after the other, for as long as its `with` block lasts."""

    def __init__(self, port):
        self.port = port
        # The version that has acknowledged each order, and when.
        self.acknowledged, self.times = {}, []
        self.refusals = 0
        # The orders that were sent and got no answer.
        self.failures = 0
        # How long each acknowledged order has taken, in seconds.
        self.waits = []
        self.is_done = threading.Event()
        self.thread = threading.Thread(target=self.order, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_done.set()
        self.thread.join(5)

    def order(self):
        while not self.is_done.wait(0.03):
            number, began = time.time_ns(), time.monotonic()
            try:
                with socket.create_connection(("127.0.0.1", self.port)) as connection:
                    connection.sendall(str(number).encode())
                    if version := connection.recv(100).decode():
                        self.times.append(time.monotonic())
                        self.waits.append(self.times[-1] - began)
                        self.acknowledged[number] = version
                    else:
                        self.failures += 1
            except ConnectionRefusedError:
                self.refusals += 1
            except OSError:
                # An instance that ends closes its connections, and the order may or may not be there.
                self.failures += 1

    def versions(self):
        return set(self.acknowledged.copy().values())

    def longest_pause(self, since):
        times = [since, *(one for one in self.times.copy() if one > since)]
        return max(later - earlier for earlier, later in zip(times, times[1:], strict=False))


class Queue:
    """Has one order for a shop that asks for it."""

    ORDER = 7

    def __init__(self, protocol: str):
        self.socket = socket.socket(type=SOCKET_TYPES[protocol])
        self.socket.bind(("127.0.0.1", 0))
        self.port = self.socket.getsockname()[1]
        if protocol == "tcp":
            self.socket.listen()

    def hand_out(self, timeout_seconds: float) -> None:
        """Returns when the shop has acknowledged the order. The port is closed then."""
        self.socket.settimeout(timeout_seconds)
        is_stream = self.socket.type == socket.SOCK_STREAM
        with self.socket, self.socket.accept()[0] if is_stream else self.socket as shop:
            shop.settimeout(timeout_seconds)
            while (request := shop.recvfrom(100))[0] == b"next":
                shop.sendto(b"%d" % self.ORDER, request[1] or shop.getpeername())
            assert request[0] == b"done"


class Shop:
    """The shop as an added application of a `dev` cluster. Each needs a `number` of its own."""

    def __init__(self, cluster, number=0):
        self.cluster, self.name = cluster, f"shop{number}"
        self.port, self.own_port = 8000 + 2 * number, 8001 + 2 * number

    def words(self, verb, *arguments):
        return ["app", verb, self.name, "--dir", self.cluster.directory, *arguments]

    def ask(self, verb, *arguments, check=True):
        return self.cluster.command(*self.words(verb, *arguments), check=check, deadline=120)

    def version(self, *arguments):
        """The end of a command line that deploys this version."""
        return ["--yes", "--", sys.executable, "-I", __file__, self.own_port, *arguments]

    def link(self, directory, *arguments):
        """Installs this version, and turns the link `current` to it. Returns the end of a command line, which is the same
        for all versions."""
        program = directory / "-".join(arguments) / "start"
        program.parent.mkdir(exist_ok=True)
        program.write_text(
            f"#!/bin/sh\nexec {shlex.join(map(str, self.version(*arguments)[2:]))}\n"
        )
        program.chmod(0o755)
        (directory / "next").symlink_to(program.parent)
        (directory / "next").rename(directory / "current")
        return ["--yes", "--", directory / "current/start"]

    def add(self, command=None, *, is_forwarded=True):
        health = ["--health", f"http://127.0.0.1:{self.own_port}/", "--health-interval", "1s"]
        ports = ["--listen", f"127.0.0.1:{self.port}", "--to", f"127.0.0.1:{self.own_port}"]
        self.ask("add", *health, *ports * is_forwarded, *command or self.version("v1"))
        return self

    def status(self):
        listed = self.cluster.command("app", "list", "--json", "--dir", self.cluster.directory)
        return next(one for one in json.loads(listed.stdout) if one["name"] == self.name)

    def column(self, table):
        return set(self.rows(table))

    def rows(self, table):
        node = next(node for node in self.cluster.nodes if not node.killed)
        self.cluster.command("barrier", "--dir", self.cluster.directory, "--node", node.name)
        path = node.directory / "mount" / self.name / "shop.db"
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=20)) as database:
            return [value for (value,) in database.execute(f"select * from {table}")]

    def lost(self, customer):
        """The acknowledged orders that the database lacks."""
        acknowledged = set(customer.acknowledged.copy())
        return acknowledged - self.column("orders")


class Site(Shop):
    """The shop as an application that runs on every machine."""

    # It records each of its runs.
    MIGRATION = (
        "import os, sqlite3, sys; "
        "database = sqlite3.connect(os.environ['LITEFS_PY_APP_DATA'] + '/shop.db', timeout=20); "
        "database.execute('create table if not exists migrations(version)'); "
        "database.execute('insert into migrations values (?)', sys.argv[1:2]); "
        "database.commit(); sys.exit(int(sys.argv[2]))"
    )

    def version(self, *arguments: str, exit_code: int = 0) -> list[object]:
        """Its release command ends with `exit_code`."""
        migration = [sys.executable, "-I", "-c", self.MIGRATION, arguments[0], str(exit_code)]
        command = [sys.executable, "-I", __file__, f"127.0.0.1:{self.own_port}", *arguments]
        return [
            "--every-machine",
            "--release-command",
            shlex.join(migration),
            "--yes",
            "--",
            *command,
        ]

    def instances(self) -> dict[str, str]:
        """The state of each machine's instance."""
        instances = self.status()["instances"].items()
        return {node: "outdated" if one["is_outdated"] else one["state"] for node, one in instances}


if __name__ == "__main__":
    serve(*sys.argv[1:])
