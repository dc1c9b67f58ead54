"""What the tests in the directory of an application share."""

import re

from harness import LONG, wait_for

TREE = ".litefs-files"
SHORT_LEASE = ["--lease", "3s"]
BEHIND = ["--write-behind"]
ALL_BEHIND = ["--write-behind=all"]


def commits(node):
    """The entries of the Raft log so far."""
    metrics = node.by_socket("/metrics")[1]
    return int(float(re.search(r"^litefs_py_applied_index (\S+)", metrics, re.M)[1]))


def tree_transactions(node):
    return int(node.position(TREE)[:16], 16)


def tree_bytes(node):
    """The size of the tree when it has all records, for which an export waits."""

    def exported():
        status, tree = node.by_socket(f"/databases/{TREE}/export")
        return status == 200 and len(tree)

    return wait_for(exported, LONG, "an export of the tree")


def stop(*programs):
    """A statement that pauses their nodes. What follows it runs before the first node has noticed that."""
    return "; ".join(f"pause_process({it.node.pid})" for it in programs)


def write_without_the_leader(cluster, programs, statement):
    """Leaves the first node paused, and no other one with its change. The leader may have that in a socket, so it ends."""
    a, _, leader = programs
    a(f"{stop(leader)}; {statement}; {stop(a)}")
    cluster.pause(a.node)
    cluster.kill(leader.node)
    cluster.restart(leader.node)
