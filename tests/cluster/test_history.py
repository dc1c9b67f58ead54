"""`/history` and `litefs-py history` show who led in each term, and why the leader changed. That is the same on
every node, and survives restarts."""

import json
import signal
import time

from harness import run, wait_for


def told(node):
    return node.ask("/history")[1]


def change_after(cluster, term, *causes):
    """Returns the first change with that cause after this term, once all running nodes agree on it. On an overloaded
    machine another election may follow."""

    def alike():
        later = [[x for x in told(node) if x["term"] > term] for node in cluster.running()]
        found = [x for x in later[0] if x["cause"] in causes]
        return all(x == later[0] for x in later) and found and found[0]

    try:
        change = wait_for(alike, 10)
    except AssertionError:
        said = "\n".join(f"{node}: {told(node)[-3:]}" for node in cluster.running())
        raise AssertionError(f"not {causes} in the history of all nodes:\n{said}") from None
    assert change["told_by"] == change["leader"], "whoever took office tells why"
    return change


def test_each_change_has_its_reason(cluster):
    """The test causes each kind of change, and then checks that the history survives a restart."""
    change = change_after(cluster, 0, "first")
    assert change["before"] is None and change["without_leader_ms"] is None

    # A planned switchover, requested through the Unix socket of a follower.
    leader, (asked, target), term = cluster.leader(), cluster.followers(), cluster.nodes[0].term()
    by = ("--dir", cluster.directory, "--node", asked.name)
    cluster.command("switchover", *by, "--to", target.name)
    change = change_after(cluster, term, "switchover")
    assert change["asked"] == f"the Unix socket of {asked.name}"
    assert (change["before"], change["leader"]) == (leader.name, target.name)

    # The leader's process dies.
    leader = cluster.leader()
    term, began = leader.term(), time.monotonic()
    cluster.kill(leader)
    change = change_after(cluster, term, "died")
    assert change["before"] == leader.name
    assert 0 <= change["without_leader_ms"] <= (time.monotonic() - began) * 1000
    cluster.heal()

    # The leader is frozen, and the others notice only its silence.
    leader = cluster.leader()
    term = leader.term()
    cluster.pause(leader)
    change = change_after(cluster, term, "silent")
    assert change["before"] == leader.name
    assert change["without_leader_ms"] >= 300, "an election timeout, before anything is noticed"
    cluster.heal()
    change_after(cluster, term, "silent")

    # The leader is stopped cleanly.
    leader = cluster.leader()
    term = leader.term()
    cluster.kill(leader, signal.SIGTERM)
    change_after(cluster, term, "stopped")
    cluster.heal()
    change_after(cluster, term, "stopped")

    before = told(cluster.leader())
    terms = [change["term"] for change in before]
    assert terms == sorted(set(terms)), "the newest last, one leader a term"

    # All nodes stop at once. The cause is then a lost quorum, or the silence of the last node that took over.
    term = cluster.leader().term()
    cluster.stop()
    for name in ("n1", "n2", "n3"):
        kept = (cluster.directory / name / "data" / "history").read_text().splitlines()
        assert len(kept) >= len(before)
    # A torn line loses only that entry.
    damaged = cluster.directory / "n1" / "data" / "history"
    damaged.write_bytes(damaged.read_bytes()[:-30])
    cluster.start()
    leader = cluster.leader()
    change_after(cluster, term, "no-quorum", "silent")
    for node in cluster.nodes:
        wait_for(lambda node=node: told(node)[: len(before)] == before, 10, f"{node}'s history")

    shown = run(cluster.program, "history", "--dir", cluster.directory).stdout
    assert shown.splitlines()[0].split() == ["SINCE", "LASTED", "SEEN", "BY", "WHAT"]
    assert all(f"{change['leader']} leads: " in shown for change in before)
    said = json.loads(run(cluster.program, "history", "--json", "--dir", cluster.directory).stdout)
    assert said[: len(before)] == before
