"""The daemon restarts, and applications keep using their open connections."""

import contextlib
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_exclusive_use import KINDS

from harness import LOG_SCHEMA, SqlError, end_process, wait_for
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import pairs, singles, slow

ROLLBACK_MODES = ["delete", "truncate", "persist"]
ROLES = ["leader", "follower"]
# The busy timeout of a program that waits for a lock while a daemon restarts.
PATIENT = 30 * TIMEOUT_FACTOR
# The other nodes wait at least so long for a crashed daemon that held the write lock.
LOCK_KEPT_SECONDS = 0.4

# The number of rows that the table starts with.
ROWS = 3


@pytest.fixture(scope="module")
def settings():
    return {"journal: wal": "journal: any"}


def in_order(cluster, node):
    cluster.restart(node)


def after_a_crash(cluster, node):
    cluster.kill(node)
    cluster.restart(node)


RESTARTS = [in_order, after_a_crash]


@pytest.fixture
def node(cluster, role):
    return cluster.leader() if role == "leader" else cluster.followers()[0]


def make(cluster, db, mode="wal"):
    """A database with a table that has some rows, on all nodes."""
    rows = ", ".join(f"({n})" for n in range(ROWS))
    cluster.create(
        db, f"PRAGMA journal_mode={mode}", "CREATE TABLE t(x)", f"INSERT INTO t VALUES {rows}"
    )


def count(client):
    return client.one("SELECT count(*) FROM t")


@pytest.mark.parametrize("rounds", [1, slow(3)])
@pairs(restart=RESTARTS, role=ROLES, mode=["wal", *ROLLBACK_MODES])
def test_a_connection_survives(cluster, restart, node, db, mode, rounds):
    make(cluster, db, mode)
    with node.client(db) as client:
        if mode != "wal":
            client.run(f"PRAGMA journal_mode={mode}")
        for number in range(1, rounds + 1):
            client.run("INSERT INTO t VALUES (?)", number)
            restart(cluster, node)
            assert count(client) == ROWS + number
        assert client.one("PRAGMA integrity_check") == "ok"
        client.run("DELETE FROM t")
    cluster.same(db)


@pytest.mark.parametrize("role", ROLES)
def test_the_replay_of_a_deletion_spares_a_newer_database_of_that_name(cluster, node, db):
    make(cluster, db)
    os.unlink(node.db(db))
    for other in cluster.nodes:
        other.barrier()
    make(cluster, db)
    with node.client(db) as client:
        client.run("INSERT INTO t VALUES ('before')")
        after_a_crash(cluster, node)
        client.run("INSERT INTO t VALUES ('after')")
        assert count(client) == ROWS + 2
    cluster.same(db)


@pairs(restart=RESTARTS, role=ROLES)
def test_a_read_transaction_survives(cluster, restart, node, db):
    make(cluster, db)
    node.sql(db, "CREATE TABLE u(x)", "INSERT INTO u VALUES ('old')")
    cluster.settle(db)
    other = next(other for other in cluster.nodes if other is not node)
    with node.client(db) as reader, other.client(db) as writer:
        reader.run("BEGIN")
        assert count(reader) == ROWS
        writer.run("INSERT INTO t VALUES ('before')")
        restart(cluster, node)
        writer.run("INSERT INTO t VALUES ('after')")
        cluster.settle(db)
        for value in ("newer", "newest"):
            with node.client(db) as client:
                client.run("UPDATE u SET x = ?", value)
                # The checkpoint waits for the reader for all of this time.
                client.run("PRAGMA busy_timeout = 100")
                [[busy, frames, copied]] = client.run("PRAGMA wal_checkpoint(RESTART)")
            assert busy and copied < frames, "the checkpoint does not know of the reader"
        assert reader.one("SELECT x FROM u") == "old"
        assert count(reader) == ROWS
        reader.run("COMMIT")
        assert count(reader) == ROWS + 2


@pairs(restart=RESTARTS, role=ROLES)
def test_a_write_transaction_survives(cluster, restart, node, db):
    make(cluster, db)
    with node.client(db) as writer, node.client(db, PATIENT) as waiting:
        writer.run("BEGIN IMMEDIATE")
        writer.run("INSERT INTO t VALUES ('before')")
        waiting.start(sql="INSERT INTO t VALUES ('waited')")
        restart(cluster, node)
        writer.run("INSERT INTO t VALUES ('after')")
        writer.run("COMMIT")
        waiting.finish()
        assert count(writer) == ROWS + 3
    cluster.same(db)


@pytest.mark.parametrize("is_late", [False, True], ids=["at_once", "late"])
def test_a_transaction_survives_a_crash_of_the_leader(cluster, db, is_late):
    """The other writers have waited for the lock, and keep waiting, although the next leader has not heard of it. If the
    daemon returns too late, they go first, and the transaction fails."""
    make(cluster, db)
    node, other = cluster.leader(), cluster.followers()[0]
    with (
        ThreadPoolExecutor() as pool,
        node.client(db) as writer,
        other.client(db, PATIENT) as waiting,
    ):
        writer.run("BEGIN IMMEDIATE")
        writer.run("INSERT INTO t VALUES ('before')")
        waiting.start(sql="INSERT INTO t VALUES ('waited')")
        wait_for(lambda: other.databases()[db].get("writer"), 10, f"{other} to wait for {node}")
        cluster.kill(node)
        if is_late:
            waiting.finish()
        # A late node is not ready until the writer has ended its transaction, so the writer must not wait for that.
        restarted = pool.submit(cluster.restart, node)
        try:
            writer.run("INSERT INTO t VALUES ('after')")
            writer.run("COMMIT")
            committed = 2
        except SqlError:
            committed = 0
        if not is_late:
            waiting.finish()
        # On a busy machine the daemon returns too late. Its transaction may fail only if the lock was kept for it.
        assert committed or waiting.seconds >= LOCK_KEPT_SECONDS
        assert not (is_late and committed)
    restarted.result()
    cluster.same(db)
    assert len(other.sql(db, "SELECT x FROM t")) == ROWS + 1 + committed


@singles(restart=RESTARTS, role=ROLES)
def test_a_transaction_larger_than_the_cache_survives(cluster, restart, node, db):
    make(cluster, db)
    with node.client(db) as writer:
        writer.run("PRAGMA cache_size=10")
        writer.run("BEGIN")
        writer.run("INSERT INTO t SELECT randomblob(3000) FROM t a, t b, t c, t d")
        restart(cluster, node)
        writer.run("UPDATE t SET x = randomblob(2000)")
        writer.run("COMMIT")
        assert count(writer) == ROWS + ROWS**4
        assert writer.one("PRAGMA integrity_check") == "ok"
    cluster.same(db)


@pairs(restart=RESTARTS, role=ROLES, kind=KINDS)
@pytest.mark.parametrize("rounds", [1, slow(3)])
def test_a_transaction_in_exclusive_mode_survives(cluster, restart, node, db, kind, rounds):
    """The transaction requests no new lock, and the previous daemon has seen only some of its frames."""
    make(cluster, db)
    with node.client(db) as writer:
        for statement in ["PRAGMA cache_size=10", *KINDS[kind]]:
            writer.run(statement)
        for number in range(rounds):
            writer.run("INSERT INTO t VALUES (?)", number)
            writer.run("BEGIN")
            writer.run("INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 50")
            restart(cluster, node)
            writer.run("COMMIT")
            restart(cluster, node)
        assert count(writer) == ROWS + rounds * 51
        assert writer.one("PRAGMA integrity_check") == "ok"
        assert cluster.settle(db), "what was answered is on all nodes"
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[ROWS + rounds * 51]]


@singles(role=ROLES, mode=ROLLBACK_MODES)
def test_a_restart_waits_for_a_rollback_journal(cluster, node, db, mode):
    make(cluster, db, mode)
    with node.client(db) as writer:
        writer.run(f"PRAGMA journal_mode={mode}")
        writer.run("BEGIN IMMEDIATE")
        writer.run("INSERT INTO t VALUES ('before')")
        restarting = cluster.restarting(node)
        writer.run("INSERT INTO t VALUES ('meanwhile')")
        writer.run("COMMIT")
        assert end_process(restarting) == 0
        cluster.has_restarted(node)
        assert count(writer) == ROWS + 2
    cluster.same(db)


@singles(role=ROLES, mode=ROLLBACK_MODES)
def test_a_crash_rolls_back_a_transaction_with_a_journal(cluster, node, db, mode):
    make(cluster, db, mode)
    with node.client(db) as writer:
        writer.run(f"PRAGMA journal_mode={mode}")
        writer.run("PRAGMA cache_size=1")
        writer.run("BEGIN IMMEDIATE")
        writer.run("INSERT INTO t VALUES (zeroblob(100000))")
        after_a_crash(cluster, node)
        with pytest.raises(SqlError):
            writer.run("INSERT INTO t VALUES (zeroblob(100000))")
            writer.run("COMMIT")
        with contextlib.suppress(SqlError):  # SQLite may have rolled back by itself.
            writer.run("ROLLBACK")
        assert count(writer) == ROWS
        writer.run("INSERT INTO t VALUES ('then')")
        assert writer.one("PRAGMA integrity_check") == "ok"
    cluster.same(db)


@pytest.mark.parametrize("role", ROLES)
def test_a_crash_rolls_back_a_journal_transaction_in_exclusive_mode(cluster, node, db):
    """The program has committed before, without releasing its lock."""
    make(cluster, db, "delete")
    with node.client(db) as writer:
        for statement in ["journal_mode=delete", "locking_mode=exclusive", "cache_size=1"]:
            writer.run(f"PRAGMA {statement}")
        writer.run("INSERT INTO t VALUES ('committed')")
        writer.run("BEGIN")
        writer.run("INSERT INTO t VALUES (zeroblob(100000))")
        after_a_crash(cluster, node)
        with pytest.raises(SqlError):
            writer.run("INSERT INTO t VALUES (zeroblob(100000))")
            writer.run("COMMIT")
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[ROWS + 1]]
    assert node.sql(db, "PRAGMA integrity_check") == [["ok"]]


@singles(restart=RESTARTS, role=ROLES)
def test_a_mapped_database_survives(cluster, restart, node, db):
    make(cluster, db)
    with node.client(db) as client:
        client.run("PRAGMA mmap_size=10000000")
        assert count(client) == ROWS
        client.run("PRAGMA wal_checkpoint(TRUNCATE)")
        restart(cluster, node)
        client.run("INSERT INTO t VALUES ('after')")
        client.run("PRAGMA wal_checkpoint(TRUNCATE)")
        assert count(client) == ROWS + 1
        assert client.one("PRAGMA integrity_check") == "ok"


def restart_under_load(cluster, writers, rounds, restart_one):
    """Every writer commits between two restarts. Returns the result of each call of `restart_one`."""
    results = []
    for _ in range(rounds):
        now = time.time()
        wait_for(lambda: all(one.after(now) for one in writers), 30, "a commit of each writer")
        results.append(restart_one())
    return results


@pytest.mark.parametrize("rounds", [3, slow(10)])
@pairs(restart=RESTARTS, role=ROLES, mode=["wal", "delete"])
def test_many_restarts_under_load(cluster, restart, role, node, db, mode, rounds):
    """A restart fails no statement, except in the cases that docs/reference/databases.md names for a crash."""

    def may_fail_a_transaction():
        leader = cluster.leader()
        victim, began = leader if role == "leader" else node, time.monotonic()
        restart(cluster, victim)
        is_late = time.monotonic() - began >= LOCK_KEPT_SECONDS
        return restart is after_a_crash and (mode != "wal" or victim is leader or is_late)

    cluster.create(db, f"PRAGMA journal_mode={mode}", *LOG_SCHEMA)
    with cluster.writing(db, *cluster.nodes, timeout=PATIENT) as writers:
        excused = sum(restart_under_load(cluster, writers, rounds, may_fail_a_transaction))
    for writer in writers:
        assert len(writer.failures()) <= excused, writer.failures()
    cluster.check_log(db, writers)


@pytest.mark.parametrize("rounds", [3, slow(20)])
@pytest.mark.parametrize("role", ROLES)
def test_crashes_fail_no_writer_if_no_other_node_writes(cluster, node, db, rounds):
    """However late the next daemon is, no other node has taken the write lock."""
    cluster.create(db, "PRAGMA journal_mode=wal", *LOG_SCHEMA)
    with cluster.writing(db, node, node, timeout=PATIENT) as writers:
        restart_under_load(cluster, writers, rounds, lambda: after_a_crash(cluster, node))
    assert [writer.failures() for writer in writers] == [[], []]
    cluster.check_log(db, writers)


def test_a_commit_in_flight_is_answered_with_its_outcome(cluster, db):
    """The node is killed before a quorum has the commit, and the quorum returns afterwards."""
    make(cluster, db)
    node, (one, other) = cluster.leader(), cluster.followers()
    with node.client(db) as writer:
        cluster.pause(one)
        cluster.pause(other)
        writer.start(sql="INSERT INTO t VALUES ('in flight')")
        time.sleep(0.3)
        cluster.kill(node)
        restarting = cluster.restarting(node)
        cluster.resume(one)
        cluster.resume(other)
        try:
            writer.finish()
            expected = ROWS + 1
        except SqlError:
            expected = ROWS
        assert end_process(restarting, 60) == 0
        cluster.has_restarted(node)
        assert count(writer) == expected
        writer.run("INSERT INTO t VALUES ('then')")
    cluster.same(db)


@pytest.mark.parametrize("role", ["leader", slow("follower")])
def test_a_daemon_can_be_killed_while_it_resumes(cluster, node, db):
    """Nine daemons in a row are killed at random moments. The tenth resumes from the state that the first one left."""
    make(cluster, db)
    moments = random.Random(21)
    with node.client(db, timeout=30) as reader, node.client(db, timeout=30) as writer:
        reader.run("BEGIN")
        assert count(reader) == ROWS
        writer.run("BEGIN IMMEDIATE")
        writer.run("INSERT INTO t VALUES ('written')")
        cluster.kill(node, signal.SIGKILL)
        for _ in range(9):
            restarting = cluster.restarting(node)
            node.pid = wait_for(lambda: cluster.next_pid(node), 10, "the next daemon")
            time.sleep(moments.uniform(0, 0.2))
            cluster.kill(node, signal.SIGKILL)
            restarting.kill()
            restarting.wait()
        cluster.restart(node)
        assert count(reader) == ROWS
        writer.run("COMMIT")
        reader.run("COMMIT")
        assert count(reader) == ROWS + 1
    cluster.same(db)


@pytest.mark.parametrize("passthrough", ["auto", "off"])
def test_a_reader_that_outlives_the_mount_gets_errors_and_no_stale_rows(make_cluster, passthrough):
    """A reader must not go on with old rows after the mount has ended. Its read lock cannot be released any more, so
    SQLite uses it again without asking, and the kernel still has the pages that it read."""
    cluster = make_cluster(settings={"passthrough: auto": f"passthrough: {passthrough}"})
    make(cluster, "app.db")
    node, leader = cluster.followers()[0], cluster.leader()
    node.sql("app.db", "PRAGMA wal_checkpoint(TRUNCATE)")
    with node.client("app.db") as client, node.client("app.db") as early:
        # This reader keeps all checkpoints out of the file for as long as the mount exists.
        early.run("BEGIN")
        assert count(early) == ROWS
        leader.sql("app.db", "INSERT INTO t VALUES (1)")
        node.barrier()
        client.run("BEGIN")
        assert count(client) == ROWS + 1
        cluster.kill(node, signal.SIGTERM)
        for reader in (client, early):
            reader.run("COMMIT")
            reader.run("PRAGMA shrink_memory")
            with pytest.raises(SqlError, match="unable to open"):
                count(reader)
    cluster.restart(node)
    cluster.same("app.db")
    assert cluster.stop() == 0
