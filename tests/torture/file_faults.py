"""Faults that meet the writers of ordinary files at their worst moment."""

import signal
import time
from contextlib import contextmanager

import file_judge
from checker import files
from faults import fault, some_node
from file_worker import Gate, open_files
from operators import Failed

from harness import Hung, isolation, run
from harness.network import between
from harness.processes import TIMEOUT_FACTOR, wait_until
from harness.witness import wait_until_vote_is_free

NAMES = ("cut-in-close", "lease-ends", "machine-lost")
# The lease of the nodes' locks. It is so short that the longer cuts and pauses of other faults end it too.
LEASE_MS = 2000
# What is written is on a majority within so many seconds (written-back).
WRITTEN_BACK = 5
# An undisturbed quorum makes progress within this many seconds.
PROGRESS = 30


def expect(condition, what):
    if result := wait_until(condition, PROGRESS * TIMEOUT_FACTOR, 0.05):
        return result
    raise Failed(f"not within {PROGRESS} s: {what}")


def wait_ready(world):
    """The fault before this one may not be over."""
    if not world.daemons.gets_ready(PROGRESS * TIMEOUT_FACTOR):
        raise Failed(f"the nodes are not ready within {PROGRESS} s")
    if world.daemons.witness:
        # A node cannot go on without a partner that holds the vote.
        wait_until_vote_is_free(world.daemons.nodes)


def others(world, node):
    return [each for each in world.daemons.nodes if each is not node]


def cut_off(world, node):
    voters = [each.name for each in others(world, node)] + ["witness"] * bool(world.daemons.witness)
    world.network.cut(between([node.name], voters))


@contextmanager
def stopped_at_gates(world, node, *workloads):
    """The node's writers stand in the middle of an operation until the block ends, or calls what it is given."""
    gates = [Gate(world.applications.directory, workload, node.name) for workload in workloads]

    def open_gates():
        for gate in gates:
            gate.open()

    try:
        for gate in gates:
            gate.close()
        expect(lambda: all(gate.is_reached() for gate in gates), f"{workloads} write on {node}")
        yield open_gates
    finally:
        open_gates()


def wait_for_others(world, node, workload, kind, count):
    """Waits until the other nodes have acknowledged so many operations that begin from now on."""
    since = time.monotonic_ns()

    def have_written():
        done = files.acknowledged(file_judge.load(world.applications.directory, workload))
        new = [op for op in done if op.node != node.name and op.begin > since]
        return sum(op.op["f"] == kind for op in new) >= count

    expect(have_written, f"the others acknowledge a {kind} without {node}")


def lose_machine(world, node, visitors=()):
    """The daemon, the applications and the mount end at once. The node keeps its disk, and stays down until it is
    released. The visitors are not started again."""
    world.daemons.kill(node, hold=True)
    with world.applications.lock:
        for application in world.applications.list:
            if application.node is node:
                application.signal(signal.SIGKILL)
        world.daemons.wait_dead(node)
        with world.daemons.lock:
            isolation.end_mount(node.mount)
            node.store.read()
            node.store.forget()
        world.applications.go(visitors)
        world.events.add("machine-lost", node=node.name)


@fault("cut-in-close", 1)
def cut_in_close(world, rng):
    """newest-wins: a node loses its majority between a write and its close, and returns when the others have changed
    the same files. Meanwhile it may lose its daemon or its machine."""
    wait_ready(world)
    node, loses = some_node(world, rng), rng.choice([None, "daemon", "machine"])
    world.note(loses=loses)
    with stopped_at_gates(world, node, "files", "ranges"):
        cut_off(world, node)
    time.sleep(rng.choice([0.1, 0.5, 2.0]))
    if loses == "machine":
        lose_machine(world, node)
    elif loses == "daemon":
        world.daemons.kill(node)
    wait_for_others(world, node, "files", "append", 2)
    wait_for_others(world, node, "ranges", "range", 2)
    world.network.heal()
    world.daemons.release(node)


@fault("lease-ends", 1)
def lease_ends(world, rng):
    """lock-protects: the node of a lock's holder is cut off or stands still, until the others have taken the lock and
    counted on. The holder has read the counter before, and writes it while its node is away or when it is back."""
    wait_ready(world)
    node, is_paused, writes_early = some_node(world, rng), rng.random() < 0.3, rng.random() < 0.5
    world.note(paused=is_paused, writes_early=writes_early)
    with stopped_at_gates(world, node, "flock") as open_gate:
        begin = time.monotonic_ns()
        if is_paused:
            world.daemons.pause(node)
        else:
            cut_off(world, node)
        if writes_early:
            open_gate()
        wait_for_others(world, node, "flock", "count", 2)
        world.network.heal()
        world.daemons.resume(node)
        if is_paused:
            world.events.add("long-pause", node=node.name, begin=begin)
        time.sleep(rng.choice([0, 0.3, 1.0]))


@fault("machine-lost", 1)
def machine_lost(world, rng):
    """written-back: a program writes files that it never syncs or closes, while its node has a majority. Its machine
    is lost 5 s after some moment, and the others must have all that it wrote before that moment. The machine is lost
    sooner if they show that sooner."""
    wait_ready(world)
    node, count = some_node(world, rng), rng.choice([3, 30])
    directory, began = world.applications.directory, time.monotonic_ns()
    visitors = world.applications.come([(node, file_judge.spec(directory, "open"))])

    def has_written():
        done = files.acknowledged(file_judge.load(directory, "open"))
        return next((op for op in done if op.begin > began and op.n >= count), None)

    wid = expect(has_written, f"a program writes on {node}").wid
    due = time.monotonic_ns()
    written = [op for op in file_judge.load(directory, "open") if op.wid == wid]

    def lacks(other):
        return [
            f"{name} on {other}: {anomaly}"
            for name in open_files(wid)
            for anomaly in files.check_written_back(written, due, read(other, directory, name))
        ]

    wait_until(lambda: not lacks(others(world, node)[0]), WRITTEN_BACK * TIMEOUT_FACTOR, 0.2)
    world.note(seconds=round((time.monotonic_ns() - due) / 1e9, 1))
    # A daemon that an earlier fault told to stop may have ended only now, and the majority with it.
    was_calm = not world.events.of("start", "end", since=began)
    lose_machine(world, node, visitors)
    for other in others(world, node) if was_calm else ():
        expect(lambda: other.ask("/barrier?timeout=1s", "POST")[0] == 200, f"a barrier on {other}")
        for text in lacks(other):
            world.events.add("not-written-back", text=text)
    world.daemons.release(node)


def read(node, directory, name):
    """A file that is not there has no text."""
    try:
        return run(
            "cat", node.mount / directory.name / name, check=False, encoding="latin-1"
        ).stdout
    except Hung as error:
        raise Failed(str(error)) from None
