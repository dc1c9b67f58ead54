"""Hundreds of connections to one database, which wait for its write lock or do nothing."""

import pytest

from harness import SqlError
from harness.crowd import SCHEMA, connected
from harness.tiers import slow

INSERT = "INSERT INTO t VALUES (0)"
COUNT = "SELECT count(*) FROM t"


def assert_locked(client):
    with pytest.raises(SqlError) as refused:
        client.run_once("BEGIN IMMEDIATE")
    assert refused.value.busy


@pytest.mark.parametrize("count", [20, slow(300), slow(1000)])
def test_every_process_of_a_crowd_commits_beside_one_on_another_node(cluster, db, count):
    cluster.create(db, *SCHEMA)
    leader, follower = cluster.leader(), cluster.followers()[0]
    with connected(leader.db(db), count) as crowd, connected(follower.db(db), 1) as other:
        crowd.start("insert")
        assert other.run("insert").statements == 1
        assert crowd.finish().statements == count
    cluster.same(db)
    assert follower.sql(db, COUNT) == [[count + 1]]


@pytest.mark.parametrize("count", [80, slow(300)])
def test_waiters_stop_neither_the_holder_nor_readers_and_may_be_killed(cluster, db, count):
    """bounded-answer: that includes a connection without a busy timeout."""
    cluster.create(db, *SCHEMA)
    node = cluster.leader()
    with (
        node.client(db) as holder,
        node.client(db, timeout=0) as impatient,
        connected(node.db(db), count) as waiters,
    ):
        holder.run("BEGIN IMMEDIATE")
        waiters.start("insert")
        for _ in range(5):
            holder.run(INSERT)
            assert_locked(impatient)
            assert impatient.one(COUNT) == 0
        waiters.kill()
        holder.run("COMMIT")
    assert node.sql(db, INSERT, "SELECT count(*) FROM t WHERE a = 0") == [[6]]


def test_the_next_daemon_knows_the_last_lock_among_many(cluster, db):
    """The daemon records the locks of so many connections as changes."""
    cluster.create(db, *SCHEMA)
    node = cluster.followers()[0]
    with (
        connected(node.db(db), 60) as crowd,
        node.client(db) as holder,
        node.client(db, timeout=0) as impatient,
    ):
        crowd.run("read 3")
        assert impatient.one(COUNT) == 0
        holder.run("BEGIN IMMEDIATE")
        holder.run(INSERT)
        cluster.kill(node)
        cluster.restart(node)
        assert_locked(impatient)
        holder.run("COMMIT")
        assert crowd.run("read 1").statements == 60
    cluster.same(db)
    assert node.sql(db, COUNT) == [[1]]
