"""`GET /events` and `/nodes` with `engine: litefs`, where the log has no transactions."""

from harness import wait_for
from harness.event_stream import Subscriber


def test_positions_and_primaries_are_reported(cluster, db):
    primary, replica = cluster.leader(), cluster.followers()[0]
    with Subscriber([replica], database=db, type=["position", "leader"]) as subscriber:
        (state,) = subscriber.of("state")
        assert (state["id"], state["leader"]) == (None, primary.name)
        primary.sql(db, "UPDATE counter SET n = n + 1")
        position = cluster.settle(db)
        wait_for(lambda: subscriber.positions.get(db) == (0, position), 30, "the position")
        cluster.command("switchover", "--to", replica.name, "--dir", cluster.directory)
        (change,) = wait_for(lambda: subscriber.of("leader"), 30, "the next primary")
        assert change["leader"] == replica.name
    assert all(node["report"] for node in replica.ask("/nodes")[1])
