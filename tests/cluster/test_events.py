"""`GET /events` delivers every transaction once and in order, on any node, across restarts and snapshots."""

import signal

import pytest

from harness import run, wait_for
from harness.event_stream import Subscriber

TABLE, ROW = "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)"


@pytest.fixture(scope="module")
def settings():
    return {"log_purge_bytes: 64MiB": "log_purge_bytes: 1MiB"}


def last_id(node):
    with Subscriber([node], type="state") as subscriber:
        return subscriber.last_id


def txids(subscriber):
    return [int(event["position"][:16], 16) for event in subscriber.of("position")]


def has_all(node, db, after):
    """Whether the node's stream has every transaction of a database that was made after this id."""
    with Subscriber([node], database=db, after=after) as subscriber:
        return subscriber.problems({db: node.position(db)}) == []


def test_all_nodes_report_the_same_events(cluster, db):
    name = f'{db} "ü\\顧客&#%.db'
    after = last_id(cluster.leader())
    for node in cluster.nodes:
        node.sql(name, "CREATE TABLE IF NOT EXISTS t(x)", ROW)
    cluster.create(db, TABLE)
    run("rm", cluster.nodes[1].db(name))
    cluster.leader().barrier()
    cluster.create(name, TABLE)
    position = cluster.settle(name)
    seen = []
    for node in cluster.nodes:
        with Subscriber([node], after=after, database=name, type=["position", "deleted"]) as one:
            wait_for(lambda: one.of("deleted"), 30, "the deletion")
            assert one.problems({name: position}) == []
            seen.append(one.events)
    assert seen[0] == seen[1] == seen[2]
    assert {event["database"] for event in seen[0]} == {name}


def test_no_event_is_lost_when_the_leader_dies(cluster, db):
    cluster.create(db, TABLE)
    leader, writer = cluster.leader(), cluster.followers()[0]
    with Subscriber([leader, writer]) as subscriber:
        writer.sql(db, *[ROW] * 20)
        cluster.kill(leader)
        writer.sql(db, *[ROW] * 20)
        assert subscriber.problems({db: writer.position(db)}) == []
        assert len(txids(subscriber)) >= 40

        def names_the_leader():
            return [one["leader"] for one in subscriber.of("leader")[-1:]] == [
                cluster.leader().name
            ]

        wait_for(names_the_leader, 30, "the new leader")

        def unreachable():
            return subscriber.of("health")[-1]["unreachable"]

        wait_for(lambda: unreachable() == [leader.name], 30, "that it is away")
        cluster.restart(leader)
        wait_for(lambda: not unreachable(), 30, "that it is back")


def test_a_client_that_reconnects_gets_the_missed_member_changes(cluster):
    after, name = last_id(cluster.leader()), cluster.followers()[0].name
    for verb in ("demote", "promote"):
        cluster.command("member", verb, name, "--dir", cluster.directory)
    with Subscriber([cluster.leader()], after=after, type="members") as subscriber:
        wait_for(lambda: len(subscriber.events) == 2, 30, "both changes")
    members = [{m["name"]: m["voter"] for m in event["members"]} for event in subscriber.events]
    assert [voters[name] for voters in members] == [False, True]


def test_a_stream_starts_after_a_given_position(cluster, db):
    cluster.create(db, TABLE, ROW)
    node = cluster.followers()[0]
    position = node.position(db)
    node.sql(db, ROW, ROW)
    with Subscriber([node], database=db, after=position, type="position") as subscriber:
        first = int(position[:16], 16) + 1
        wait_for(lambda: txids(subscriber) == [first, first + 1], 30, "two transactions")


@pytest.mark.parametrize("after", [10**12, "00000000000000ff/8000000000000001"])
def test_a_cursor_of_another_history_gets_a_state_event(cluster, db, after):
    cluster.create(db, TABLE)
    node = cluster.followers()[0]
    with Subscriber([node], database=db, after=after, type="position") as subscriber:
        state = subscriber.events[0]
    assert state["missed"] and state["databases"][0]["position"] == node.position(db)


def test_an_event_waits_until_a_reader_sees_its_rows(cluster, db):
    """A transaction counts as applied only when a new reader sees it. With a rollback journal, a reader keeps other
    nodes' transactions out."""
    cluster.create(db, TABLE)
    leader, node = cluster.leader(), cluster.followers()[0]
    node.sql(db, "PRAGMA journal_mode = delete")
    cluster.settle(db)
    with node.client(db) as reader, Subscriber([node], database=db, type="position") as held:
        reader.run("BEGIN")
        reader.run("SELECT * FROM t")
        after = last_id(leader)
        leader.sql(db, ROW)
        # A stream for another database is not held up by that transaction.
        leader.sql(f"other-{db}", TABLE)
        Subscriber([node], database=f"other-{db}", after=after, type="position").close()
        assert txids(held) == []
        reader.run("COMMIT")
        assert held.problems({db: leader.position(db)}) == []


def test_a_node_gets_the_events_that_a_snapshot_has_replaced(cluster, db):
    leader, away = cluster.leader(), cluster.followers()[0]
    after = last_id(leader)
    cluster.kill(away, signal.SIGTERM)
    leader.sql(db, TABLE)
    cluster.outgrow_log(lambda: leader.sql(db, "INSERT INTO t VALUES (randomblob(500000))"))
    cluster.restart(away)
    cluster.settle(db)
    assert "litefs_py_snapshots_received_total 0" not in away.ask("/metrics")[1]
    assert has_all(away, db, after)


def test_events_outlive_a_restart_unless_their_file_is_lost(make_cluster, db):
    cluster = make_cluster(nodes=1)
    after = last_id(cluster.nodes[0])
    cluster.create(db, TABLE, ROW)
    cluster.stop()
    (node,) = cluster.start().nodes
    node.sql(db, ROW)
    cluster.kill(node)
    cluster.restart(node)
    assert has_all(node, db, after)
    cluster.stop()
    (node.data / "events").write_bytes(b"damaged")
    (node,) = cluster.start().nodes
    with Subscriber([node], after=after, type="position") as subscriber:
        assert subscriber.events[0]["missed"]
