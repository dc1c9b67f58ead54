"""How many round trips a COMMIT takes when the nodes are far apart. The nodes reach each other through relays that delay
what they forward, because not every kernel has netem."""

import contextlib
import queue
import re
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterator
from statistics import median

from common import DB, Bench, with_table, work
from table import Reach

from harness import DevCluster

ROUND_TRIPS_MS = (1, 20)


class Relays:
    """TCP relays with one common delay in each direction."""

    def __init__(self) -> None:
        self.delay_seconds = 0.0
        # How long each piece really stayed in a relay, in seconds.
        self.delays: list[float] = []
        self.listeners: list[socket.socket] = []

    def add(self, port: int) -> int:
        """Returns a port that leads to this one."""
        listener = socket.create_server(("127.0.0.1", 0))
        self.listeners.append(listener)
        in_background(self.accept, listener, port)
        return listener.getsockname()[1]

    def close(self) -> None:
        for listener in self.listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def accept(self, listener: socket.socket, port: int) -> None:
        while True:
            client, _ = listener.accept()
            try:
                server = socket.create_connection(("127.0.0.1", port))
            except ConnectionRefusedError:
                client.close()
                continue
            for source, sink in ((client, server), (server, client)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                pieces: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
                in_background(self.receive, source, pieces)
                in_background(self.send, pieces, sink)

    def receive(self, source: socket.socket, pieces: queue.SimpleQueue) -> None:
        try:
            while piece := source.recv(1 << 16):
                pieces.put((time.perf_counter(), piece))
        finally:
            pieces.put((time.perf_counter(), b""))

    def send(self, pieces: queue.SimpleQueue, sink: socket.socket) -> None:
        while True:
            arrived, piece = pieces.get()
            if not piece:
                sink.shutdown(socket.SHUT_WR)
                return
            if (left := arrived + self.delay_seconds - time.perf_counter()) > 0:
                time.sleep(left)
            self.delays.append(time.perf_counter() - arrived)
            sink.sendall(piece)


def in_background(function: Callable[..., None], *arguments: object) -> None:
    """Runs it in a thread, which ends when its socket is closed."""

    def until_closed() -> None:
        with contextlib.suppress(OSError):
            function(*arguments)

    threading.Thread(target=until_closed, daemon=True).start()


@contextlib.contextmanager
def relayed(bench: Bench) -> Iterator[tuple[DevCluster, Relays]]:
    bench.remove_cluster()
    cluster = DevCluster(bench.directory / "distance", program=bench.options.program)
    with contextlib.ExitStack() as stack:
        relays = stack.enter_context(contextlib.closing(Relays()))
        stack.callback(cluster.clear)
        stack.callback(cluster.stop)
        cluster.set_up()
        config = (cluster.directory / "n1" / "config.yml").read_text()
        members = re.findall(r"(address: \"?127\.0\.0\.1:)(\d+)", config)
        cluster.configure({key + port: f"{key}{relays.add(int(port))}" for key, port in members})
        yield cluster.start(), relays
    shutil.rmtree(cluster.directory)


def distance(bench: Bench) -> None:
    with relayed(bench) as (cluster, relays):
        with_table(cluster.leader().db(DB))
        cluster.settle(DB)
        places = ("the leader", cluster.leader(), 1), ("a follower", cluster.followers()[0], 2)
        for place, node, goal in places:
            for milliseconds in ROUND_TRIPS_MS:
                measure(bench, relays, node.db(DB), milliseconds, place, goal)


def measure(
    bench: Bench, relays: Relays, database: str, milliseconds: int, place: str, goal: int
) -> None:
    def times_ms(round_trip_ms: int) -> tuple[float, float]:
        """The median time of a transaction, and that which the relays really add to a round trip."""
        relays.delay_seconds, relays.delays = round_trip_ms / 2000, []
        transactions = work("paced", database, bench.options.seconds, 0)
        return 1000 * median(transactions), 2000 * median(relays.delays)

    near, far, round_trips = [], [], []
    for _ in range(bench.options.runs):
        (near_ms, near_trip_ms), (far_ms, far_trip_ms) = times_ms(0), times_ms(milliseconds)
        near.append(near_ms)
        far.append(far_ms)
        round_trips.append((far_ms - near_ms) / (far_trip_ms - near_trip_ms))
    what = f"a small transaction on {place}, with a round trip of {milliseconds} ms"
    bench.note(what, "ms", far, near, beside="without delay")
    bench.note(f"{what}: added", "round trips", round_trips, reach=Reach(most=goal, about=0.1))
