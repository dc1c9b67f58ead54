"""Connections, members, tokens, databases and clients leak no resources.

Each operation is repeated on a running cluster. Afterwards every daemon must have as many open files, threads,
memory maps and rows as before. `make torture PART=soak` does the same for half an hour under load.
"""

import json

import pytest

from harness import wait_for
from harness.churn import CHURN, DATABASE, SCHEMA, held
from harness.tiers import slow

# The allowed growth, which covers pools. A real leak grows with every repetition.
MORE = {"open files": 8, "threads": 10}
# A thread has up to four maps: its stack and its signal stack, each with a guard page.
MAPS_PER_THREAD, MORE_MAPS = 4, 20
# The repetitions on one node. They are more than the allowed growth.
TIMES = 12
NAMES = list(CHURN)


@pytest.fixture(scope="module", autouse=True)
def settled(shared_cluster):
    """Each operation has run once, so that everything that is allocated on first use exists."""
    shared_cluster.create(DATABASE, *SCHEMA)
    for name in NAMES:
        repeat(shared_cluster, name, shared_cluster.nodes)


def repeat(cluster, name, nodes):
    for node in nodes:
        CHURN[name](cluster, node)


def is_within(before, now):
    new_threads = max(now["threads"] - before["threads"], 0)
    more = MORE | {"maps": MORE_MAPS + MAPS_PER_THREAD * new_threads}
    return all(now[what] <= number + more.get(what, 0) for what, number in before.items())


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("node_count", [1, slow(3)])
def test_repeated_operations_leak_no_resources(cluster, name, measured, node_count):
    before = {node.name: held(node) for node in cluster.nodes}
    repeat(cluster, name, cluster.nodes[:node_count] * TIMES)
    now = {}

    def is_as_before():
        now.update({node.name: held(node) for node in cluster.nodes})
        return all(is_within(numbers, now[node]) for node, numbers in before.items())

    try:
        # Threads that wait for work end after 10 s.
        wait_for(is_as_before, 25, "what each daemon held before")
    finally:
        for node, numbers in before.items():
            changed = {
                what: [n, now[node][what]] for what, n in numbers.items() if n != now[node][what]
            }
            measured(f"{TIMES * node_count} {name}, {node}: {json.dumps(changed)}")
