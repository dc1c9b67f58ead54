"""What the tests in the directory of an application share."""

import re

from harness import LONG, wait_for

TREE = ".litefs-files"
SHORT_LEASE = ["--lease", "3s"]
BEHIND = ["--write-behind"]


def commits(node):
    """The entries of the Raft log so far."""
    metrics = node.by_socket("/metrics")[1]
    return int(float(re.search(r"^litefs_py_applied_index (\S+)", metrics, re.M)[1]))


def tree_bytes(node):
    """The size of the tree when it has all records, for which an export waits."""

    def exported():
        status, tree = node.by_socket(f"/databases/{TREE}/export")
        return status == 200 and len(tree)

    return wait_for(exported, LONG, "an export of the tree")
