"""Every node refuses an impossible switchover in the same way, with 412 and a reason, and the leader stays."""

import pytest

from harness import wait_for
from harness.exit_codes import UNAVAILABLE


@pytest.fixture(params=["leader", "follower"])
def asked(request, cluster):
    """The node that gets the request, and another node as the target."""
    leader, (follower, target) = cluster.leader(), cluster.followers()
    return (leader if request.param == "leader" else follower), target


def refused(cluster, node, to, *words):
    leader, term = cluster.leader(), cluster.leader().term()
    code, body = node.by_socket("/switchover?timeout=20s", "POST", {"to": to}, timeout=30)
    assert code == 412, (code, body)
    assert all(word in body["error"] for word in (to, *words)), body
    where = ("--dir", cluster.directory, "--node", node.name)
    done = cluster.command("switchover", *where, "--to", to, check=False)
    assert (done.returncode, done.stdout) == (UNAVAILABLE, ""), done
    assert to in done.stderr and len(done.stderr.strip().splitlines()) == 1, done.stderr
    assert cluster.leader() is leader and leader.term() == term


def test_a_switchover_to_an_unknown_node_fails(cluster, asked):
    node, _ = asked
    refused(cluster, node, "n9", "no member")
    refused(cluster, node, cluster.leader().name, "leads already")


def test_a_switchover_to_a_dead_node_fails(cluster, asked, db):
    node, target = asked
    cluster.kill(target)
    leader = cluster.leader()
    wait_for(lambda: not reachable(leader, target), 10, "the leader to notice")
    refused(cluster, node, target.name, "not reachable")
    node.sql(db, "CREATE TABLE t(x)")


def reachable(leader, target):
    members = leader.ask("/members")[1]
    return next(one["reachable"] for one in members if one["name"] == target.name)


def test_a_switchover_to_a_lagging_node_fails(cluster, asked, db):
    """The target is paused while the others write, so it is connected but behind."""
    node, target = asked
    cluster.pause(target)
    node.sql(db, "CREATE TABLE t(x)", *["INSERT INTO t VALUES (1)"] * 20)
    refused(cluster, node, target.name)
    node.sql(db, "INSERT INTO t VALUES (2)")
    cluster.resume(target)
    cluster.wait_caught_up()
    code, body = node.by_socket("/switchover?timeout=20s", "POST", {"to": target.name}, timeout=30)
    assert code == 200, body
    wait_for(target.is_primary, 10, "it to lead")
