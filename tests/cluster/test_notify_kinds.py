"""Each kind of problem is caused and ended, and a receiver hears of both. The kinds that are missing here are in
test_notify.py, test_health.py and test_clocks.py. Those of locks are in tests/files."""

import json
import os
import signal
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from harness import LONG, PROGRAM, Machine, run, taken_down, wait_for
from harness.applications import Program
from harness.backups import ROWS, TABLE, Target, back_up, backing_up, configure
from harness.guards import LONG_LEASE, Guard, wait_for_state
from harness.network import Network, between
from harness.notifications import Inbox
from harness.witness import Witness, wait_until_vote_is_free

pytestmark = pytest.mark.slow

NO_PORTS = (None, None)


@pytest.fixture
def inbox(cluster):
    with Inbox(cluster.leader()) as inbox:
        yield inbox


def test_too_few_voters(cluster, inbox):
    leader, other = cluster.leader(), cluster.followers()[0]
    with inbox.incident("few_voters") as message:
        cluster.command("member", "demote", other.name, "--config", leader.config)
        message()
        cluster.command("member", "promote", other.name, "--config", leader.config)


def test_a_disk_that_fails(cluster, inbox):
    leader, (unfit, other) = cluster.leader(), cluster.followers()
    with inbox.incident("member_unfit", unfit.name) as message:
        (obstacle := unfit.data / "disk-probe").mkdir()
        cluster.command("member", "can-stop", other.name, "--config", leader.config, check=False)
        message()
        obstacle.rmdir()


def test_a_member_that_cannot_measure_itself(cluster, inbox):
    """Opening a pipe waits for its other end, as opening a file waits for a disk that hangs."""
    node = cluster.followers()[0]
    with inbox.incident("member_not_ready", node.name) as message:
        os.mkfifo(pipe := node.data / "upgrade.json")
        try:
            message()
        finally:
            other_end = os.open(pipe, os.O_RDWR)
            pipe.unlink()
            os.close(other_end)


def test_a_backup_that_one_node_lacks(cluster, inbox, tmp_path):
    target, lacking = Target.in_directory(tmp_path / "backup"), cluster.followers()[0]
    with (
        backing_up(cluster.nodes, target),
        inbox.incident("backup_unusable", lacking.name) as unusable,
        inbox.incident("backup_settings_differ", "backup.targets") as differing,
    ):
        configure([lacking], targets=[])
        unusable()
        differing()
        configure([lacking], targets=[target.settings])


def test_a_damaged_backup(cluster, inbox, db, tmp_path):
    target = Target.in_directory(tmp_path / "backup")
    cluster.create(db, TABLE, ROWS)
    with backing_up(cluster.nodes, target), inbox.incident("test_restore_failed") as message:
        back_up(cluster.leader())
        for whole in (target.directory / db).glob("*/ltx/9/*"):
            os.truncate(whole, 120)
        configure(cluster.nodes, drill_interval="1h")
        assert db in message()["text"]
        configure(cluster.nodes, drill_interval="1s")


# Applications


@contextmanager
def guards(name, *options, **more):
    """Yields a function that starts a guard on a node."""
    with ExitStack() as stack:

        def start(node):
            guard = Guard(node, name, *LONG_LEASE, *options, **more)
            stack.callback(node.by_socket, f"/applications/{name}", "DELETE")
            stack.callback(guard.stop)
            return guard.start()

        yield start


def test_an_application_without_a_standby_and_without_any_machine(cluster, inbox):
    first, second, _ = cluster.nodes
    with guards("alone") as start:
        with inbox.incident("no_standby", "alone") as message:
            started = [start(first)]
            message()
            started.append(start(second))
        with inbox.incident("application_down", "alone") as message:
            for guard in started:
                guard.stop()
            assert message()["level"] == "failing"
            start(first)


def test_an_application_that_fails_everywhere(cluster, inbox, tmp_path):
    command = ["sh", "-c", f"test -e {tmp_path}/repaired && exec sleep 600"]
    with (
        guards("broken", ports=NO_PORTS, command=command) as start,
        inbox.incident("application_failed", "broken") as message,
    ):
        start(cluster.nodes[0])
        message()
        (tmp_path / "repaired").touch()


def test_an_application_whose_check_fails(cluster, inbox, tmp_path):
    check = [
        "--health-command",
        f"test ! -e {tmp_path}/ill",
        "--health-interval=1s",
        "--health-failures=1000",
    ]
    with guards("ill", *check) as start, inbox.incident("application_unhealthy", "ill") as message:
        start(cluster.nodes[0])
        wait_for_state(cluster.nodes[0], "ill", "running")
        (tmp_path / "ill").touch()
        message()
        (tmp_path / "ill").unlink()


def test_an_application_that_writes_outside_the_mount(cluster, inbox, tmp_path):
    code = f"import sqlite3, time; (c := sqlite3.connect('{tmp_path}/x.db')).execute('create table t(x)'); time.sleep(600)"
    with (
        inbox.incident("application_unprotected", "leaky") as message,
        guards("leaky", ports=NO_PORTS, command=[sys.executable, "-c", code]) as start,
    ):
        start(cluster.nodes[0])
        assert "x.db" in message()["text"]


def test_an_application_of_the_seed_that_is_not_added(cluster, inbox):
    """The file is the one that `litefs-py apply-seed` writes."""
    file = cluster.nodes[0].data / "not-added.json"
    with inbox.incident("application_not_added", "wiki") as message:
        file.write_text(json.dumps({"wiki": "there is no Docker"}))
        message()
        file.unlink()


# Files


@pytest.fixture
def programs(cluster):
    """A program on each node, in its mount."""
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Program(node.mount))) for node in cluster.nodes]


@contextmanager
def no_room_for_blocks(*nodes):
    with ExitStack() as small_disks:
        for blocks in (node.data / "blocks" for node in nodes):
            blocks.mkdir(exist_ok=True)
            run("mount", "-t", "tmpfs", "-o", "size=128k", "tmpfs", blocks)
            small_disks.callback(run, "umount", "-l", blocks)
        yield


def test_writes_that_were_set_aside(cluster, inbox, programs):
    a, b, _ = programs
    with inbox.incident("lost_and_found") as message:
        a("write('f', 'old'); f = open('f', 'r+b', 0)")
        cluster.nodes[1].barrier()
        b("write('f', 'new')")
        assert a.errno("f.write(b'own'); f.close()") == "EIO"
        message()
        run("find", cluster.nodes[0].mount / "lost+found", "-type", "f", "-delete")


def test_a_file_that_one_node_lacks_and_then_all(cluster, inbox, programs):
    with inbox.incident("files_missing", "n3") as message, no_room_for_blocks(cluster.nodes[2]):
        programs[0]("write('large', os.urandom(1 << 20))")
        message()
    blocks = {path: path.read_bytes() for path in cluster.directory.glob("n*/data/blocks/*/*")}
    with inbox.incident("files_unreadable") as message:
        for path in blocks:
            path.write_bytes(bytes(len(blocks[path])))
        assert programs[1].errno("open('large', 'rb').read()") == "EIO"
        assert "large" in message()["text"]
        programs[0]("os.unlink('large')")


def test_a_file_that_only_one_node_has(cluster, inbox, programs):
    node, *others = cluster.nodes
    with no_room_for_blocks(*others), inbox.incident("files_unpublished", node.name) as message:
        assert programs[0].errno("write('draft', os.urandom(1 << 20))") == "ENOSPC"
        cluster.restart(node)
        message()
        others[0].barrier()
        programs[1]("os.unlink('draft')")


# Other clusters


@pytest.fixture
def three(tmp_path):
    """Three nodes in a network, of which the first leads."""
    network = Network(["n1", "n2", "n3"], "notify-")
    try:
        network.make()
        machines = [Machine(tmp_path, name, network=network) for name in network.names]
        with taken_down(machines) as (n1, n2, n3):
            n1.init().start()
            n2.become_member(n1)
            n3.become_member(n1)
            n1.take_lead()
            yield machines
    finally:
        network.clear()


def test_two_members_that_do_not_reach_each_other(three):
    n1, network = three[0], three[0].network
    with (
        network.call_inside("n1", lambda: Inbox(n1)) as inbox,
        inbox.incident("members_cut", "n2 and n3") as message,
    ):
        network.cut(between(["n2"], ["n3"]))
        message()
        network.heal()


def test_each_side_of_a_partition_tells_what_it_knows(three):
    """Rule 175. Each node reaches only the receiver in its own namespace."""
    n1, _, n3 = three
    network = n1.network
    with network.call_inside("n1", Inbox) as majority, network.call_inside("n3", Inbox) as minority:
        for node, inbox in ((n1, majority), (n3, minority)):
            assert node.by_socket("/config", "PATCH", {"notify": [inbox.receiver]})[0] == 200
        majority.wait_for("no_backup")
        network.cut(between(["n1", "n2"], ["n3"]))
        majority.wait_for("member_lost", "n3")
        minority.wait_for("no_quorum")
        network.heal()
        majority.wait_for("member_lost", "n3", is_over=True)
        assert minority.told("no_backup") == majority.told("member_lost", "n1") == []


def test_a_reboot_of_all_machines_is_quiet(make_cluster, tmp_path):
    """Rule 177. One node is back long before the others, and the application's machines are the last."""
    cluster = make_cluster()
    first, *others = cluster.nodes
    target = Target.in_directory(tmp_path / "backup")
    with guards("shop") as start, backing_up(cluster.nodes, target):
        started = [start(node) for node in others]
        wait_for(lambda: first.ask("/safe")[0] == 200, LONG, "safety")

        def open_kinds():
            return {one["kind"] for one in first.by_socket("/incidents")[1] if not one["until_ms"]}

        with Inbox(first) as inbox:
            cluster.kill(first, signal.SIGTERM)
            for guard in started:
                guard.stop()
                cluster.kill(guard.node, signal.SIGTERM)
            starts = [cluster.restarting(first)]
            wait_for(lambda: first.ask("/incidents")[0] == 200, LONG, "the first node")
            wait_for(lambda: {"no_quorum", "member_lost"} <= open_kinds(), LONG, "the outage")
            for process in [*starts, *map(cluster.restarting, others)]:
                process.wait(LONG)
            for node in cluster.nodes:
                cluster.has_restarted(node)
            wait_for(lambda: "application_down" in open_kinds(), LONG, "the missing guards")
            for node in others:
                start(node)
            wait_for(lambda: not open_kinds(), LONG, "the end of all problems")
            assert inbox.requests == []


def test_a_witness_that_is_in_use_and_one_that_is_down(tmp_path):
    n1, n2 = Machine(tmp_path, "n1"), Machine(tmp_path, "n2")
    with Witness(tmp_path / "witness", PROGRAM) as witness, taken_down([n1, n2]):
        n1.init().start()
        witness.add_to(n1)
        n2.become_member(n1)
        wait_until_vote_is_free([n1, n2])
        with Inbox(n1) as inbox:
            with inbox.incident("witness_in_use") as message:
                n2.stop(signal.SIGKILL)
                message()
                n2.start()
            with inbox.incident("witness_unusable") as message:
                witness.stop()
                message()
                witness.start()
