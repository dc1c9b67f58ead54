"""Sequences of events that broke a promise on paper or in a prototype, as far as real processes can reproduce them."""

import shutil
import signal
import subprocess
import sys
import time

import pytest

from harness import LOG_SCHEMA, SqlError, die_with_parent, is_alive, run, shell, wait_for
from harness.processes import TIMEOUT_FACTOR

COUNT = ("PRAGMA journal_mode = wal", "CREATE TABLE c(n)", "INSERT INTO c VALUES (0)")
TICK = "UPDATE c SET n = n + 1"


@pytest.fixture(scope="module")
def settings():
    """The log is purged early, so that a node that was down needs a snapshot."""
    return {"log_purge_bytes: 64MiB": "log_purge_bytes: 2MiB"}


@pytest.mark.parametrize("touched", [False, True], ids=["lock only", "page changed"])
def test_a_lock_holder_that_was_frozen_cannot_commit(cluster, db, touched):
    """A transaction whose node has lost the cluster's write lock has to fail. An application on F holds the lock. F
    freezes and loses the lock, G commits, and F wakes up. The application's COMMIT must fail, and its next UPDATE must
    not use the old page."""
    cluster.create(db, *COUNT)
    leader, frozen = cluster.leader(), cluster.followers()[0]
    with frozen.client(db) as app:
        app.run("BEGIN IMMEDIATE")
        assert app.one("SELECT n FROM c") == 0
        if touched:
            app.run(TICK)
        cluster.pause(frozen)
        leader.sql(db, TICK, timeout=25 * TIMEOUT_FACTOR)
        cluster.resume(frozen)
        committed = 0
        try:
            if not touched:
                app.run(TICK)
            app.run("COMMIT")
            committed = 1
        except SqlError:
            try:
                app.run("ROLLBACK")
            except SqlError:
                pass  # SQLite rolled back already
        assert committed == 0, "the lock was lost: this base was replaced"

        def tick():
            """A refusal while the node catches up is fine, but a lost update is not."""
            try:
                app.run(TICK)
                return True
            except SqlError:
                return False

        wait_for(tick, 20, "the application goes on")
    cluster.same(db)
    assert leader.sql(db, "SELECT n FROM c") == [[2]]


def test_a_reader_that_was_frozen_keeps_its_snapshot_and_cannot_write(cluster, db):
    """This is the previous test with a read snapshot. The snapshot stays consistent, and its upgrade gets BUSY."""
    cluster.create(db, *COUNT)
    leader, frozen = cluster.leader(), cluster.followers()[0]
    with frozen.client(db) as app:
        app.run("BEGIN")
        assert app.one("SELECT n FROM c") == 0
        cluster.pause(frozen)
        leader.sql(db, TICK, timeout=25 * TIMEOUT_FACTOR)
        cluster.resume(frozen)
        frozen.barrier()
        assert app.one("SELECT n FROM c") == 0
        with pytest.raises(SqlError):
            app.run(TICK)
        app.run("ROLLBACK")
        app.run(TICK)
    cluster.same(db)
    assert leader.sql(db, "SELECT n FROM c") == [[2]]


def test_a_commit_on_a_deposed_leader_counts_at_most_once(cluster, db):
    """The leader freezes while a local COMMIT is in flight. Another node takes over and writes the same bytes, and the
    old leader wakes up. Each increment counts exactly as its application was told."""
    cluster.create(db, *COUNT)
    for _ in range(3):
        leader, other = cluster.leader(), cluster.followers()[0]
        before = other.sql(db, "SELECT n FROM c")[0][0]
        told = 0
        with leader.client(db) as app:
            app.run("BEGIN IMMEDIATE")
            app.run(TICK)
            app.start(sql="COMMIT", args=[])
            cluster.pause(leader)
            other.sql(db, TICK, timeout=25 * TIMEOUT_FACTOR)
            cluster.resume(leader)
            try:
                app.finish()
                told = 1
            except SqlError:
                pass
        cluster.same(db)
        assert leader.sql(db, "SELECT n FROM c") == [[before + 1 + told]]


def test_an_application_outlives_its_mount(cluster, db):
    """The application keeps its connection and its mapping of the old shm after the daemon and the mount are gone. Its
    statements fail and do no harm, and a new connection works."""
    cluster.create(db, *COUNT)
    for victim in (cluster.followers()[0], cluster.leader()):
        with victim.client(db) as app:
            app.run("BEGIN IMMEDIATE")
            app.run(TICK)
            cluster.kill(victim)
            run(cluster.program, "unmount", "--config", victim.config)
            cluster.restart(victim)
            # It is ready as soon as it serves, perhaps some entries behind.
            victim.barrier()
            before = victim.sql(db, "SELECT n FROM c")[0][0]
            for statement in ("COMMIT", "ROLLBACK", TICK):
                with pytest.raises(SqlError):
                    app.run(statement)
            app.close()
        assert victim.sql(db, TICK, "SELECT n FROM c") == [[before + 1]]
        cluster.same(db)


def test_an_application_outlives_a_clean_restart(cluster, db):
    """This is the previous test with SIGTERM. A program that has mapped the wal-index gets no SIGBUS."""
    cluster.create(db, *COUNT)
    victim = cluster.followers()[0]
    with victim.client(db) as app:
        assert app.one("SELECT n FROM c") == 0
        cluster.kill(victim, signal.SIGTERM)
        cluster.restart(victim)
        with pytest.raises(SqlError):
            app.run(TICK)
        assert app.process.poll() is None, "the application was killed by a signal"
    victim.sql(db, TICK)
    cluster.same(db)
    assert cluster.leader().sql(db, "SELECT n FROM c") == [[1]]


def test_a_node_that_was_down_for_long_gets_a_snapshot(cluster, db):
    """converges: the log no longer reaches back, so the node gets whole databases. One that was deleted meanwhile
    disappears, and a new one appears."""
    other, gone = f"other-{db}", f"gone-{db}"
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    cluster.create(gone, "CREATE TABLE t(x)")
    away = cluster.followers()[0]
    cluster.kill(away)
    leader = cluster.leader()
    for _ in range(6):
        leader.sql(db, "INSERT INTO t SELECT randomblob(9000) FROM pragma_function_list LIMIT 90")
    leader.sql(other, "CREATE TABLE t(x)", "INSERT INTO t VALUES ('new')")
    run("rm", leader.db(gone))
    for _ in range(6):
        leader.sql(db, "INSERT INTO t SELECT randomblob(9000) FROM pragma_function_list LIMIT 90")
    cluster.restart(away)
    cluster.same(db)
    cluster.same(other)
    wait_for(lambda: gone not in away.databases(), what=f"the deletion of {gone}")
    assert away.sql(db, "SELECT count(*) FROM t") == [[12 * 90]]
    away.sql(db, "DELETE FROM t")
    cluster.same(db)


@pytest.mark.parametrize(
    ("restarts", "ticks"), [(0, 1), (5, 1100)], ids=["same boot", "lower boot"]
)
def test_a_follower_that_starts_from_an_old_copy_catches_up(cluster, db, tmp_path, restarts, ticks):
    """converges: the leader sends entries again that the follower has acknowledged before. The follower's clock is
    behind its boot number, so it repeats one. The log keeps 1024 verdicts, and refuses lower ids."""
    cluster.create(db, *COUNT)
    leader, follower = cluster.leader(), cluster.followers()[0]
    cluster.kill(follower, signal.SIGTERM)
    boot = int((follower.data / "boot").read_text()) + 100_000
    (follower.data / "boot").write_text(f"{boot}\n")
    run("cp", "-a", follower.data, tmp_path / "copy")
    (follower.data / "boot").write_text(f"{boot + restarts}\n")
    cluster.restart(follower)
    follower.sql(db, *[TICK] * ticks)
    cluster.kill(follower, signal.SIGTERM)
    shutil.rmtree(follower.data)
    run("cp", "-a", tmp_path / "copy", follower.data)
    leader.sql(db, TICK)
    cluster.restart(follower)
    follower.sql(db, TICK)
    cluster.same(db)
    assert leader.sql(db, "SELECT n FROM c") == [[ticks + 2]]


def test_nodes_restart_after_a_purge_and_a_deletion(cluster, db):
    """The replayed log begins in the middle of a database's life, and ends after its deletion. Its files are gone, but
    every node must still start."""
    other, gone = f"other-{db}", f"gone-{db}"
    cluster.create(gone, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    cluster.create(other, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    leader = cluster.leader()
    for _ in range(6):
        leader.sql(
            other, "INSERT INTO t SELECT randomblob(9000) FROM pragma_function_list LIMIT 90"
        )
    leader.sql(gone, "INSERT INTO t VALUES ('after')")
    run("rm", leader.db(gone))
    for node in cluster.nodes:
        cluster.kill(node)
    # A single node cannot become ready, so all are restarted at once.
    cluster.stop()
    cluster.start()
    cluster.same(other)
    for node in cluster.nodes:
        node.barrier()
        assert gone not in node.databases()
    cluster.leader().sql(gone, "CREATE TABLE t(y)", "INSERT INTO t VALUES ('anew')")
    cluster.same(gone)


def test_a_checkpoint_that_waits_for_the_write_lock_does_not_deadlock(cluster, db):
    """An application's checkpoint holds byte 121 while it waits for byte 120. It gets that when this node has caught
    up, so catching up must not wait for byte 121."""
    cluster.create(db, "PRAGMA journal_mode = wal", *LOG_SCHEMA)
    node, other = cluster.followers()[0], cluster.leader()
    with cluster.writing(db, other) as [writer], node.client(db, timeout=600) as app:
        for kind in ["FULL", "RESTART", "TRUNCATE"] * 5:
            # A checkpoint that waits until its busy timeout misses the deadline of the test.
            app.run(f"PRAGMA wal_checkpoint({kind})")
            so_far = len(writer.acknowledged())
            wait_for(lambda n=so_far: len(writer.acknowledged()) > n, 10, "the writer goes on")
    assert writer.failures() == []
    cluster.check_log(db, [writer])


# An application that takes OFD locks, and exits without unlocking.
OFD = """
import fcntl, os, struct, sys
fd = os.open(sys.argv[1] + "-shm", os.O_RDWR)
lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 120, 1, 0)
fcntl.fcntl(fd, 37, lock)
print("locked", flush=True)
sys.stdin.read()
"""


def test_ofd_locks_end_with_their_file(cluster, db):
    """No process owns an F_OFD_SETLK lock, so a close by one process does not end it."""
    cluster.create(db, *COUNT)
    node, other = cluster.followers()
    app = subprocess.Popen(
        [sys.executable, "-c", OFD, node.db(db)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=die_with_parent,
    )
    try:
        with node.client(db):
            assert app.stdout.readline() == "locked\n"
            with pytest.raises(SqlError) as failed:
                other.sql(db, TICK, timeout=1)
            assert failed.value.busy
            app.kill()
            app.wait(20)
            other.sql(db, TICK, timeout=10 * TIMEOUT_FACTOR)
            node.sql(db, TICK, timeout=10 * TIMEOUT_FACTOR)
    finally:
        app.kill()
    cluster.same(db)


@pytest.mark.parametrize("copy", [0, 1])
def test_a_damaged_header_of_the_wal_index_is_repaired(cluster, db, copy):
    """Only the daemon repairs a wal-index. SQLite would recover the wal-index by itself, and here it may not."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    node = cluster.followers()[0]
    damage = f"import os, sys; os.pwrite(os.open(sys.argv[1], os.O_RDWR), b'x' * 16, {48 * copy})"
    with node.client(db) as client:
        for rows, statement in enumerate(["SELECT * FROM t", "BEGIN IMMEDIATE"], 1):
            client.run("INSERT INTO t VALUES (1)")
            run(sys.executable, "-c", damage, f"{node.db(db)}-shm")
            client.run(statement)
            assert client.one("SELECT count(*) FROM t") == rows
    cluster.same(db)


def test_an_idle_holder_does_not_stop_its_node(cluster, db):
    """readers-go-on: nothing is applied while a holder that has lost its lock is active, so this node cannot purge its
    log. The purge waits, and the node keeps running."""
    cluster.create(db, *COUNT)
    cluster.create(f"other-{db}", "CREATE TABLE t(x)")
    leader, frozen = cluster.leader(), cluster.followers()[0]
    pid = frozen.pid
    with frozen.client(db) as app:
        app.run("BEGIN IMMEDIATE")
        cluster.pause(frozen)
        leader.sql(db, TICK, timeout=25 * TIMEOUT_FACTOR)
        cluster.resume(frozen)
        written = 0.0

        def has_to_wait():
            """A purge that was already running may end before the holder's position, so this is tried more than
            once."""
            nonlocal written
            if time.monotonic() - written > 4:
                written = time.monotonic()
                for _ in range(4):
                    leader.sql(
                        f"other-{db}",
                        "INSERT INTO t SELECT randomblob(9000) FROM pragma_function_list LIMIT 90",
                        timeout=25 * TIMEOUT_FACTOR,
                    )
            return "purging the log has failed" in frozen.log()

        wait_for(has_to_wait, 60, "a purge that has to wait")
        assert frozen.sql(db, "SELECT n FROM c") == [[0]]
        app.run("ROLLBACK")
    cluster.same(db)
    cluster.same(f"other-{db}")
    assert is_alive(pid), "not restarted"


def test_a_snapshot_is_installed_while_connections_are_open(cluster, db):
    """A node that was frozen while the log was purged gets the database as one transaction. Open connections get no
    READONLY_DBMOVED, and a reader's snapshot stays consistent."""
    cluster.create(
        db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", "INSERT INTO t VALUES ('old')"
    )
    leader, frozen = cluster.leader(), cluster.followers()[0]
    with frozen.client(db) as reader, frozen.client(db) as writer:
        reader.run("BEGIN")
        assert reader.one("SELECT count(*) FROM t") == 1
        assert writer.one("SELECT count(*) FROM t") == 1
        cluster.pause(frozen)
        for _ in range(10):
            leader.sql(
                db, "INSERT INTO t SELECT randomblob(9000) FROM pragma_function_list LIMIT 90",
                timeout=25 * TIMEOUT_FACTOR,
            )  # fmt: skip
        cluster.resume(frozen)
        cluster.settle(db)
        assert reader.one("SELECT count(*) FROM t") == 1
        reader.run("COMMIT")
        assert reader.one("SELECT count(*) FROM t") == 901
        writer.run("INSERT INTO t VALUES ('new')")
    cluster.same(db)


def test_no_database_is_hidden_under_the_mount_point(cluster):
    """While the daemon is dead, nobody may create a database under the mount point. If one is created after a clean
    stop, the node sets it aside, says so, and starts."""
    node = cluster.followers()[0]
    cluster.kill(node)
    assert run("touch", node.db("bare.db"), check=False).returncode != 0
    cluster.restart(node)
    assert run("ls", node.db("bare.db"), check=False).returncode != 0

    cluster.kill(node, signal.SIGTERM)
    # A development cluster does not protect its mount points.
    shell(node.db("bare.db"), "CREATE TABLE t(x)")
    cluster.restart(node)
    node.wait_for_log("bare.db")
    assert list(node.mount.with_suffix(".aside").glob("*/bare.db"))


def test_freezing_each_node_in_turn_loses_no_row(cluster, db):
    """one-primary: the nodes are frozen under load, and the history never forks."""
    cluster.create(db, *LOG_SCHEMA)
    with cluster.writing(db, *cluster.nodes, timeout=15) as writers:
        for node in cluster.nodes:
            moment = time.time()
            cluster.pause(node)
            others = [w for w, n in zip(writers, cluster.nodes, strict=True) if n is not node]
            wait_for(lambda w=others, m=moment: all(x.after(m) > 5 for x in w), 30, "the others")
            cluster.resume(node)
            woken = time.time()
            wait_for(lambda w=writers, m=woken: all(x.after(m) > 5 for x in w), 30, "all")
    cluster.check_log(db, writers)


def test_many_databases_survive_a_crash_during_checkpoints(cluster):
    """Each database has its own record of what is durable. After a crash of all nodes during checkpoints, each is
    recovered from its file and the log."""
    names = [f"crash{number}.db" for number in range(4)]
    for name in names:
        cluster.create(name, *LOG_SCHEMA, "CREATE TABLE pad(x)",
                       "CREATE TRIGGER p AFTER INSERT ON log BEGIN INSERT INTO pad VALUES (randomblob(9000)); END")  # fmt: skip
    for _ in range(2):
        leader = cluster.leader()
        with cluster.writing(names[0], leader) as a, cluster.writing(names[1], leader) as b:
            writers = a + b
            wait_for(lambda w=writers: all(len(x.acknowledged()) > 150 for x in w), 30, "some rows")
            for node in cluster.nodes:
                cluster.kill(node)
            for writer in writers:
                writer.process.kill()
            # The writers wait for their node until the cluster stops.
            cluster.stop()
        cluster.start()
        for name, writer in zip(names, writers, strict=False):
            cluster.check_log(name, [writer])
        for name in names[2:]:
            cluster.same(name)


def test_a_savepoint_rolled_back_after_a_spill_is_replicated(cluster, db):
    """no-lost-ack. SQLite before 3.54 commits such a transaction without the salts and checksums of
    its frames, so that no recovery would find it. Every node must have it all the same."""
    cluster.create(
        db,
        "PRAGMA journal_mode = wal",
        "CREATE TABLE t(i INTEGER PRIMARY KEY, x)",
        "CREATE TABLE done(n)",
    )
    node = cluster.followers()[0]
    with node.client(db) as app:
        app.run("PRAGMA cache_size = 5")
        app.run("BEGIN")
        for _ in range(400):
            app.run("INSERT INTO t(x) VALUES (hex(randomblob(100)))")
        app.run("COMMIT")
        for n in range(12):
            app.run("BEGIN IMMEDIATE")
            app.run("SAVEPOINT s")
            app.run("UPDATE t SET x = lower(x) || i")
            # Only the pages of the last frames are spilled a second time.
            app.run("UPDATE t SET x = x || 'a' WHERE i > 350")
            app.run("ROLLBACK TO s")
            app.run(f"UPDATE t SET x = x || 'b' WHERE i % 40 < {n}")
            app.run(f"INSERT INTO done VALUES ({n})")
            app.run("COMMIT")
            # Another node writes on top of what it has received.
            cluster.leader().sql(
                db, "INSERT INTO t(x) VALUES ('elsewhere')", timeout=10 * TIMEOUT_FACTOR
            )
    cluster.same(db)
    count = "SELECT count(DISTINCT n) FROM done"
    for each in cluster.nodes:
        assert each.sql(db, count) == [[12]], each
        assert each.sql(db, "PRAGMA integrity_check") == [["ok"]], each
