"""Each kind of problem is caused and ended, and a receiver hears of both. The kinds that are missing here are in
test_notify.py, test_problems.py, test_health.py and test_clocks.py. Those of locks are in tests/files."""

import json
import os
import resource
import signal
import sys
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from test_corruption import FILL, checkpointed, flip

from harness import LONG, PROGRAM, Machine, SqlError, run, taken_down, wait_for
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


def test_a_disk_that_runs_low(tmp_path):
    """The node still has its reserve, which is 80 MB here."""
    node = Machine(tmp_path, "n1")
    node.data.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "tmpfs", node.data)
    # Taking the node down removes that mount too.
    with (
        taken_down([node]),
        Inbox(node.init().start()) as inbox,
        inbox.incident("disk_low", "n1") as message,
    ):
        disk = os.statvfs(node.data)
        run("fallocate", "-l", disk.f_bavail * disk.f_frsize - (95 << 20), node.data / "filler")
        message()
        assert inbox.told("member_unfit") == []
        (node.data / "filler").unlink()


def test_few_file_descriptors(cluster, inbox):
    node = cluster.followers()[0]
    limits = resource.prlimit(node.pid, resource.RLIMIT_NOFILE)
    with inbox.incident("descriptors_low", node.name) as message, ExitStack() as stack:
        for _ in range(200):
            connection = stack.enter_context(closing(node.connection(LONG)))
            connection.request("GET", "/liveness")
            connection.getresponse().read()
        in_use = len(os.listdir(f"/proc/{node.pid}/fd"))
        resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (in_use + 40, limits[1]))
        stack.callback(resource.prlimit, node.pid, resource.RLIMIT_NOFILE, limits)
        message()


def test_a_job_that_keeps_failing(cluster, inbox):
    """The node cannot store a setting of the cluster."""
    leader, node = cluster.leader(), cluster.followers()[0]
    with inbox.incident("job_failing", node.name) as message:
        run("chattr", "+i", node.data)
        try:
            setting = ("config", "set", "backup.keep_daily", "9", "--config", leader.config)
            cluster.command(*setting, check=False)
            assert "settings" in message()["text"]
        finally:
            run("chattr", "-i", node.data)


# Databases


def test_damaged_pages(make_cluster, db):
    cluster = make_cluster(settings={"scrub_interval: 24h": "scrub_interval: 1s"})
    cluster.create(db, *FILL)
    node = cluster.followers()[0]
    wait_for(lambda: checkpointed(node, db), LONG, "a checkpoint")
    with Inbox(node) as inbox, inbox.incident("pages_damaged", node.name) as message:
        flip(node, db, 20)
        message()


def test_a_wal_that_a_reader_keeps(tmp_path):
    with taken_down([Machine(tmp_path, "n1")]) as (node,), Inbox(node.init().start()) as inbox:
        node.sql("a.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
        with inbox.incident("wal_growing", "n1") as message:
            with node.client("a.db") as reader, node.client("a.db") as writer:
                reader.run("BEGIN")
                reader.run("SELECT count(*) FROM t")
                for letter in "ab" * 26:
                    writer.run(f"UPDATE t SET x = printf('%.*c', 20000000, '{letter}')")
                assert "a.db" in message()["text"]
            node.sql("a.db", "PRAGMA wal_checkpoint(TRUNCATE)")


def test_a_commit_in_doubt(cluster, inbox, db):
    cluster.create(db, "CREATE TABLE t(x)")
    leader = cluster.leader()
    with inbox.incident("commits_in_doubt", leader.name) as message, leader.client(db) as client:
        client.run("BEGIN IMMEDIATE")
        client.run("INSERT INTO t VALUES (1)")
        cluster.kill_all_but(leader)
        with leader.impatient(), pytest.raises(SqlError):
            client.run("COMMIT")
        cluster.heal()
        message()


def test_slow_commits_and_a_leader_that_keeps_changing(make_cluster, db):
    """Each commit waits for a quorum, which is frozen for a while."""
    cluster = make_cluster()
    cluster.create(db, "CREATE TABLE t(x)")
    node = cluster.nodes[0]
    with Inbox(node) as inbox, node.client(db) as client:
        with inbox.incident("commits_slow", node.name):
            deadline = time.monotonic() + 4 * LONG
            while not inbox.told("commits_slow") and time.monotonic() < deadline:
                client.run("BEGIN IMMEDIATE")
                client.run("INSERT INTO t VALUES (1)")
                for other in cluster.followers_of(node):
                    cluster.pause(other)
                client.start(sql="COMMIT", args=[])
                time.sleep(1.2)
                cluster.heal()
                with suppress(SqlError):
                    client.finish()
        with inbox.incident("leader_unstable") as message:
            for _ in range(6):
                cluster.kill(cluster.leader())
                cluster.leader()
                cluster.heal()
            message()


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
    """One node on each side of a partition sends messages. Each node reaches only the receiver in its own namespace."""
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
    """A planned stop of all machines sends no message. One node is back long before the others, and the application's
    machines are the last."""
    cluster = make_cluster()
    first, *others = cluster.nodes
    target = Target.in_directory(tmp_path / "backup")
    with guards("shop") as start, backing_up(cluster.nodes, target):
        started = [start(node) for node in others]
        wait_for(lambda: first.ask("/safe")[0] == 200, LONG, "safety")

        def safety():
            return first.by_socket("/cluster")[1]["safety"]

        def open_kinds():
            return {one["kind"] for one in first.by_socket("/incidents")[1] if not one["until_ms"]}

        with Inbox(first) as inbox:
            cluster.kill(first, signal.SIGTERM)
            for guard in started:
                guard.stop()
                cluster.kill(guard.node, signal.SIGTERM)
            starts = [cluster.restarting(first)]
            wait_for(lambda: first.ask("/incidents")[0] == 200, LONG, "the first node")
            wait_for(lambda: safety()["level"] == "failing", LONG, "the outage")
            for process in [*starts, *map(cluster.restarting, others)]:
                process.wait(LONG)
            for node in cluster.nodes:
                cluster.has_restarted(node)
            wait_for(lambda: "application_down" in str(safety()), LONG, "the missing guards")
            for node in others:
                start(node)
            wait_for(lambda: not open_kinds() and not safety()["problems"], LONG, "safety")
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
