"""The daemon keeps the wal-indexes of a replica in place (src/litefs/wal_indexes.rs)."""

import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from harness import LOG_SCHEMA, run, wait_for
from harness.tiers import slow

RECONNECTING_READER = """
import sqlite3, sys
for _ in range(int(sys.argv[2])):
    connection = sqlite3.connect(sys.argv[1], timeout=60)
    connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
    connection.close()
"""


def has_open(node, name):
    """Returns whether the daemon has this file of its mount open."""
    for link in Path(f"/proc/{node.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if link.readlink() == node.mount / name:
                return True
    return False


def wait_until_held(node, db):
    wait_for(lambda: has_open(node, f"{db}-shm"), 10, f"{node} to hold the wal-index")


def switch_over(cluster):
    """Returns the old primary and the new one."""
    old, new = cluster.leader(), cluster.followers()[0]

    def is_accepted():
        return old.by_socket("/switchover", "POST", {"to": new.name}, timeout=30)[0] == 200

    wait_for(is_accepted, 30, "a switchover")
    wait_for(new.is_primary, 10, "the new primary")
    return old, new


@pytest.mark.parametrize("connections", [200, slow(1500)])
def test_a_program_that_reconnects_on_a_busy_replica_survives(cluster, db, connections):
    """It died of SIGBUS if LiteFS extended the new wal-index while SQLite asked for its size."""
    replica = cluster.followers()[0]
    wait_until_held(replica, db)
    with cluster.writing(db, cluster.leader(), pause=0.002):
        run(sys.executable, "-c", RECONNECTING_READER, replica.db(db), connections, deadline=60)
    cluster.same(db)
    assert (replica.mount / f"{db}-shm").stat().st_size == 32768


def test_the_locks_follow_the_role(cluster, db):
    wait_until_held(cluster.followers()[0], db)
    old, new = switch_over(cluster)
    wait_until_held(old, db)
    wait_for(lambda: not has_open(new, db), 10, "the new primary to release the database")
    # In WAL mode, this read takes the exclusive lock.
    new.sql(db, "PRAGMA locking_mode = exclusive", "SELECT * FROM log")
    cluster.same(db)


def test_a_deleted_database_can_come_back_with_a_rollback_journal(cluster, db):
    """LiteFS then needs the exclusive lock on a replica for each transaction."""
    leader = cluster.leader()
    for replica in cluster.followers():
        wait_until_held(replica, db)
    (leader.mount / db).unlink()
    leader.sql(db, "PRAGMA journal_mode = delete", *LOG_SCHEMA, "INSERT INTO log VALUES ('a', 1)")
    cluster.same(db)
    leader.sql(db, "PRAGMA journal_mode = wal", "INSERT INTO log VALUES ('a', 2)")
    for replica in cluster.followers():
        wait_until_held(replica, db)
    cluster.same(db)


def test_a_restarted_litefs_gets_the_locks_again(cluster, db):
    replica = cluster.followers()[0]
    wait_until_held(replica, db)
    before = replica.litefs_pid()
    replica.kill_litefs()
    wait_for(lambda: replica.litefs_pid() not in (None, before), 15, "another LiteFS")
    wait_until_held(replica, db)


def test_the_locks_do_not_keep_litefs_from_unmounting(cluster, db):
    replica = cluster.followers()[0]
    wait_until_held(replica, db)
    logged = len(replica.log())
    cluster.kill(replica, signal.SIGTERM)
    assert "LiteFS has ended: it stopped normally" in replica.log()[logged:]
    cluster.restart(replica)
