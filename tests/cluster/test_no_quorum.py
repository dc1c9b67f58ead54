"""Two of three nodes are down."""

import pytest

from harness import LOG_SCHEMA, SqlError, wait_for
from harness.processes import TIMEOUT_FACTOR


@pytest.fixture
def alone(cluster, db):
    """Creates a database with one row, and returns the only node that is left, which was a follower."""
    cluster.create(db, "PRAGMA journal_mode = wal", *LOG_SCHEMA, "INSERT INTO log VALUES ('a', 1)")
    left = cluster.followers()[0]
    cluster.kill_all_but(left)
    wait_for(lambda: left.ask("/cluster")[1]["quorum"]["ok"] is False, what="the lost quorum")
    return left


def test_reads_continue_and_writes_are_busy(cluster, db, alone):
    """readers-go-on, bounded-answer: a write gets BUSY at the application's own timeout. There is no primary, and
    the replica endpoints report the lag."""
    assert alone.sql(db, "SELECT who, k FROM log") == [["a", 1]]
    for timeout in (0, 1, 2):
        with alone.client(db, timeout=timeout) as client:
            with pytest.raises(SqlError) as failed:
                client.run("INSERT INTO log VALUES ('b', 1)")
            assert failed.value.busy
            assert failed.value.seconds >= timeout - 0.3
            assert client.run("SELECT who, k FROM log") == [["a", 1]]
    code, body = alone.ask("/primary")
    assert code == 503 and body["reason"]
    assert alone.ask("/read-only")[0] == 200
    assert alone.ask("/liveness")[0] == 200
    assert alone.ask("/replica?lag=100")[0] == 503
    assert alone.ask("/barrier?timeout=1s", "POST", timeout=5 * TIMEOUT_FACTOR)[0] == 503


@pytest.mark.parametrize("leads", [True, False])
def test_the_last_writer_also_gets_busy(cluster, db, leads):
    """The node that wrote last still holds the cluster's lock when the others are down. "busy" can safely be retried
    on any node, while a COMMIT without a quorum would have an unknown outcome."""
    cluster.create(db, "PRAGMA journal_mode = wal", *LOG_SCHEMA)
    left = cluster.leader() if leads else cluster.followers()[0]
    with left.client(db) as client:
        client.run("INSERT INTO log VALUES ('a', 1)")
        client.run("PRAGMA busy_timeout = 1000")
        cluster.kill_all_but(left)

        def is_refused():
            try:
                client.run("BEGIN IMMEDIATE")
            except SqlError as failed:
                return failed.busy
            client.run("ROLLBACK")

        wait_for(is_refused, what="somebody to know that nobody is there")
        for statement in ("BEGIN IMMEDIATE", "INSERT INTO log VALUES ('b', 1)"):
            with pytest.raises(SqlError) as failed:
                client.run(statement)
            assert failed.value.busy
        assert client.run("SELECT who, k FROM log") == [["a", 1]]
    assert left.ask("/cluster")[1]["indeterminate"] == []
    cluster.heal()
    cluster.running()[0].sql(db, "INSERT INTO log VALUES ('c', 1)", timeout=10 * TIMEOUT_FACTOR)
    cluster.same(db)


def test_writes_resume_when_one_node_returns(cluster, db, alone):
    """converges: two of three nodes resume writing without an operator."""
    back = next(node for node in cluster.nodes if node.killed)
    with alone.client(db, timeout=60 * TIMEOUT_FACTOR) as client:
        client.start(sql="INSERT INTO log VALUES ('b', 1)", args=[])
        cluster.restart(back)
        client.finish()
    cluster.leader()
    cluster.same(db)
    assert back.sql(db, "SELECT who, k FROM log ORDER BY k, who") == [["a", 1], ["b", 1]]


def test_a_commit_during_quorum_loss_is_on_all_nodes_or_none(cluster, db):
    """The quorum is lost while a transaction is open. Its COMMIT fails after the operator's timeout,
    and its outcome is open."""
    cluster.create(db, "PRAGMA journal_mode = wal", *LOG_SCHEMA)
    leader, others = cluster.leader(), cluster.followers()
    with leader.client(db) as client:
        client.run("BEGIN IMMEDIATE")
        client.run("INSERT INTO log VALUES ('open', 1)")
        for node in others:
            cluster.kill(node)
        with leader.impatient():
            client.start(sql="COMMIT", args=[])
            assert leader.sql(db, "SELECT count(*) FROM log") == [[0]], "invisible-until-committed"
            with pytest.raises(SqlError):
                client.finish(deadline=40)
        assert leader.sql(db, "SELECT count(*) FROM log")[0][0] in (0, 1)
    # one-primary: a node without a quorum does not report itself as primary, even if it still thinks that it leads.
    assert leader.ask("/primary")[0] == 503 and leader.ask("/readiness")[0] == 503
    assert 'outcome="indeterminate"} 1' in leader.ask("/metrics")[1]
    [listed] = leader.ask("/cluster")[1]["indeterminate"]
    assert (listed["database"], listed["outcome"]) == (db, "open")
    cluster.heal()
    cluster.same(db)
    wait_for(
        lambda: leader.ask("/cluster")[1]["indeterminate"][0]["outcome"] != "open",
        what="what became of it",
    )
    for node in cluster.nodes:
        node.barrier()
    rows = {tuple(map(tuple, node.sql(db, "SELECT who, k FROM log"))) for node in cluster.nodes}
    assert len(rows) == 1
    cluster.leader().sql(db, "INSERT INTO log VALUES ('next', 1)")
    cluster.check_log(db, [])


def test_readers_work_after_an_application_dies_in_its_commit(cluster, db):
    """Whatever the application leaves half done in the wal-index, new readers can start without the write lock, which
    nobody can grant."""
    cluster.create(db, "PRAGMA journal_mode = wal", *LOG_SCHEMA, "INSERT INTO log VALUES ('a', 1)")
    leader, others = cluster.leader(), cluster.followers()
    client = leader.client(db)
    client.run("BEGIN IMMEDIATE")
    client.run("INSERT INTO log VALUES ('open', 1)")
    for node in others:
        cluster.kill(node)
    client.start(sql="COMMIT", args=[])
    client.process.kill()
    for _ in range(3):
        assert leader.sql(
            db, "SELECT who FROM log WHERE k = 1 AND who = 'a'", timeout=1, deadline=8
        )
    client.process.wait(40)
    assert leader.sql(db, "SELECT who FROM log WHERE who = 'a'", timeout=1, deadline=8)
    cluster.heal()
    leader.sql(db, "INSERT INTO log VALUES ('after', 1)")
    cluster.check_log(db, [])
