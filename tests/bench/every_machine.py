"""What a client that writes all the time notices of a deploy and of a lost machine, if the application runs on every machine."""

import os
import signal
import socket
import sys
import time
from contextlib import ExitStack, suppress

from common import Bench
from table import Reach

from harness import shop, wait_for
from harness.guards import Guard, status_of
from harness.node import Node
from harness.processes import children, free_port
from harness.shop import Customer, Site

WAIT_SECONDS_MAX = 0.5
LOSS_SECONDS_MAX = 1


def every_machine(bench: Bench) -> None:
    deploy(bench)
    lose_machines(bench)
    bench.remove_cluster()


def deploy(bench: Bench) -> None:
    cluster = bench.fresh_cluster()
    backup = bench.directory / "backup-of-sites"
    backup.mkdir()
    cluster.command(
        "config", "set", "backup.targets", f"file://{backup}", "--dir", cluster.directory
    )
    site = Site(cluster).add()
    for kind, flaw, exit_code in (
        ("with a migration", [], 0),
        ("whose migration fails", [], 1),
        ("whose server crashes", ["brief"], 0),
    ):
        failures, waits = [], []
        for run in range(bench.options.runs):
            with Customer(site.port) as customer:
                version = site.version(f"{kind} {run}", *flaw, exit_code=exit_code)
                done = site.ask("update", *version, check=False)
            assert bool(done.returncode) == bool(flaw or exit_code) and not site.lost(customer)
            failures.append(customer.failures + customer.refusals)
            waits.append(max(customer.waits))
        bench.note(f"a deploy {kind}: failed requests", "", failures, reach=Reach(most=0))
        bench.note(
            f"a deploy {kind}: the longest wait", "s", waits, reach=Reach(most=WAIT_SECONDS_MAX)
        )
    site.ask("remove", "--yes")


def descendants(pid: int) -> list[int]:
    return [pid, *(below for child in children(pid) for below in descendants(child))]


def write_through(guard: Guard) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", guard.port), 30) as connection:
        connection.sendall(b"%d" % time.time_ns())
        return bool(connection.recv(100))
    return False


def lose_machines(bench: Bench) -> None:
    """A machine that has lost its power closes no connection, so all its processes are frozen. Each has a port of its own."""
    cluster = bench.cluster
    with ExitStack() as stack:
        guards: dict[Node, Guard] = {}
        for node in cluster.nodes:
            ports = free_port(), free_port()
            command = [sys.executable, "-I", shop.__file__, ports[1], node.name]
            guards[node] = Guard(
                node, "site", "--every-machine", ports=ports, command=command
            ).start()
            stack.callback(guards[node].stop)

        def is_whole() -> bool:
            instances = status_of(cluster.leader(), "site")["instances"].values()
            return [one["state"] for one in instances] == ["running"] * len(guards)

        for role in ("leader", "follower"):
            pauses = []
            for _ in range(bench.options.rounds):
                wait_for(is_whole, 60, "all instances")
                leader = cluster.leader()
                lost = next(node for node in guards if (node is leader) == (role == "leader"))
                other = next(guard for node, guard in guards.items() if node is not lost)
                # The lost machine has written last, so it has the write lock.
                assert write_through(guards[lost])
                pids = [lost.pid, *descendants(guards[lost].process.pid)]
                for pid in pids:
                    os.kill(pid, signal.SIGSTOP)
                began = time.monotonic()
                try:
                    wait_for(lambda guard=other: write_through(guard), 60, "a write")
                    pauses.append(time.monotonic() - began)
                finally:
                    for pid in pids:
                        os.kill(pid, signal.SIGCONT)
                cluster.heal()
            what = f"from the loss of the {role}'s machine to a write through another"
            bench.note(what, "s", pauses, reach=Reach(most=LOSS_SECONDS_MAX))
