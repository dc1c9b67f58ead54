"""What tests do with several nodes, however they were started: finding the leader, injecting faults, and comparing."""

import os
import re
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.applications import SqlError, Writer
from harness.processes import (
    LONG,
    count_threads,
    mounts_below,
    pause_process,
    processes_of,
    unmount_below,
    wait_for,
    wait_until,
)


class Cluster:
    """A set of nodes in a directory. Signals to their processes kill and pause them."""

    # All nodes must reach the same position within this many seconds after the last write.
    SETTLED = 20

    def __init__(self, directory, nodes=()):
        self.directory, self.nodes = Path(directory).resolve(), list(nodes)

    def node(self, name):
        return next(node for node in self.nodes if node.name == name)

    def running(self):
        return [node for node in self.nodes if not node.killed and not node.paused]

    def primaries(self):
        return [node for node in self.running() if node.is_primary()]

    def leading(self):
        """Returns the current primary, or None. During a failover two nodes may claim the role, and the one with the
        later term counts."""
        primaries = self.primaries()
        if len(primaries) < 2:
            return primaries[0] if primaries else None
        return max(primaries, key=lambda node: (node.ask("/cluster")[1] or {}).get("term", 0))

    def leader(self, deadline=15):
        """Waits for a primary, and returns it."""
        return wait_for(self.leading, deadline, "a primary")

    def followers(self):
        leader = self.leader()
        return [node for node in self.running() if node is not leader]

    def followers_of(self, node):
        return [other for other in self.nodes if other is not node]

    # Faults

    def kill(self, node, how=signal.SIGKILL):
        """Sends SIGKILL, or SIGTERM for a clean stop, and waits until the process has ended."""
        os.kill(node.pid, how)
        node.killed, node.paused = True, False
        wait_for(lambda: not node.is_alive(), 30, f"the end of {node}")
        # The last thread releases the data directory. One that waits for a hung disk never ends.
        wait_until(lambda: count_threads(node.pid) <= 1, 5)

    def kill_all_but(self, survivor):
        """Kills the other nodes, and the leader last. Otherwise the survivor could be elected between two kills, and
        would accept writes until it notices that it is alone."""
        leader = self.leader()
        for node in sorted(self.nodes, key=lambda node: node is leader):
            if node is not survivor:
                self.kill(node)

    def pause(self, node):
        pause_process(node.pid)
        node.paused = True

    def resume(self, node):
        if node.paused:
            os.kill(node.pid, signal.SIGCONT)
            node.paused = False

    def outgrow_log(self, write):
        """Calls `write` until the leader has purged entries that an absent node needs. The leader keeps eight times
        raft.log_purge_bytes for such a node, so that setting has to be 1MiB, and `write` has to write a lot."""
        leader, sizes = self.leader(), [0]

        def is_purged():
            write()
            metric = re.search(r"^litefs_py_log_bytes (\d+)", leader.ask("/metrics")[1], re.M)
            sizes.append(int(metric[1]))
            return sizes[-2] > 8 << 20 and sizes[-1] < sizes[-2]

        wait_for(is_purged, 90, "a purge of the log")

    # Comparing the nodes

    def wait_ready(self, deadline=60):
        """Waits until all nodes are ready and one of them leads."""
        wait_for(lambda: all(node.is_ready() for node in self.nodes), deadline, "all nodes ready")
        self.leader()

    def wait_caught_up(self, deadline=60):
        """Waits until the leader knows that every member has its whole log. A node can be ready before its leader
        knows that, and a switchover to it is refused until then."""

        def sees_no_lag(node):
            code, members = node.ask("/members")
            others = [one for one in members if one["name"] != node.name] if code == 200 else []
            return code == 200 and all(one["reachable"] and one["lag"] == 0 for one in others)

        # Only Raft's leader knows any lag. With LiteFS as the engine, it need not be the primary.
        wait_for(lambda: any(map(sees_no_lag, self.nodes)), deadline, "a leader that sees no lag")

    def create(self, name, *statements, on=None):
        """Makes a database on one node, and returns when all have it."""
        (on or self.leader()).sql(name, *statements)
        self.settle(name)

    def write(self, name, statement, deadline=20):
        """Repeats the statement on the current primary until it succeeds."""

        def written():
            with suppress(SqlError):
                return self.leader().sql(name, statement) is not None

        wait_for(written, deadline, f"a write to {name}")

    def settle(self, name, deadline=None):
        """Waits until all running nodes are at one position, and returns it (converges)."""

        def positions():
            found = {node.position(name) for node in self.running()}
            return found.pop() if len(found) == 1 and None not in found else None

        what = f"one position of {name} on all nodes"
        return wait_for(positions, deadline or self.SETTLED, what)

    def same(self, name, deadline=None):
        """Asserts that all nodes have the same position and the same content, and that the database is intact
        (converges)."""
        self.settle(name, deadline)
        contents = {node.name: node.content(name) for node in self.running()}
        assert len(set(contents.values())) == 1, f"{name} differs: {contents}"
        self.settle(name, deadline)

    def check_log(self, name, writers):
        """Asserts that no acknowledged row is missing, no refused row is present, and no increment was lost
        (no-lost-ack, one-history). Returns the number of rows."""
        self.same(name)
        rows = self.running()[0].sql(name, "SELECT who, k FROM log")
        there = {(who, k) for who, k in rows}
        acknowledged = {(w.who, k) for w in writers for k in w.acknowledged()}
        unknown = {(w.who, k) for w in writers for k in w.unknown()}
        missing = acknowledged - there
        assert not missing, f"{len(missing)} acknowledged rows are missing: {sorted(missing)[:5]}"
        strange = {row for row in there if row[0] in {w.who for w in writers}}
        strange -= acknowledged | unknown
        assert not strange, f"{len(strange)} rows were refused and are there: {sorted(strange)[:5]}"
        # One statement reads both, because the last transaction of a dead leader could be committed between two.
        both = "SELECT n, (SELECT count(*) FROM log) FROM counter"
        ((count, counted),) = self.running()[0].sql(name, both)
        assert count == counted, f"the counter says {count}, there are {counted} rows"
        return count

    @contextmanager
    def writing(self, name, *nodes, **options):
        """Runs a writer on each of these nodes during the block. The block begins when each has written a row."""
        writers = []
        for number, node in enumerate(nodes):
            who = f"{node.name}.{number}.{time.time_ns()}"
            writers.append(Writer(node.db(name), who, self.directory / f"writer-{who}", **options))
        try:
            wait_for(
                lambda: all(w.acknowledged() for w in writers), LONG, "every writer's first row"
            )
            yield writers
        except BaseException:
            for writer in writers:
                writer.process.kill()
            raise
        for writer in writers:
            writer.stop()

    # Cleaning up

    def leftovers(self):
        """Mounts and processes of this cluster that are still there."""
        found = [f"mount {path}" for path in mounts_below(self.directory)]
        return found + [f"process {pid}: {line}" for pid, line in processes_of(self.directory)]

    def clear(self):
        """Kills the remaining processes and removes the remaining mounts after a failure."""
        for pid, _ in processes_of(self.directory):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        unmount_below(self.directory)
