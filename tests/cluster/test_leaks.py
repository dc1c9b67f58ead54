"""Connections, members, tokens, databases and clients leak no resources.

Each operation is repeated on a running cluster. Afterwards every daemon must have as many open files, threads,
memory maps and rows as before. `make torture PART=soak` does the same for half an hour under load.
"""

import json

import pytest

from harness import wait_for
from harness.churn import CHURN, DATABASE, SCHEMA, held

TIMES = 30
# The allowed growth, which covers pools. A real leak grows with every repetition.
MORE = {"open files": 8, "threads": 10}
# A thread has up to four maps: its stack and its signal stack, each with a guard page.
MAPS_PER_THREAD, MORE_MAPS = 4, 20
NAMES = list(CHURN)


@pytest.fixture(scope="module", autouse=True)
def settled(shared_cluster):
    """Each operation has run once, so that everything that is allocated on first use exists."""
    shared_cluster.create(DATABASE, *SCHEMA)
    for name in NAMES:
        repeat(shared_cluster, name, 3)


def repeat(cluster, name, times):
    for number in range(times):
        CHURN[name](cluster, cluster.nodes[number % len(cluster.nodes)])


def is_within(before, now):
    new_threads = max(now["threads"] - before["threads"], 0)
    more = MORE | {"maps": MORE_MAPS + MAPS_PER_THREAD * new_threads}
    return all(now[what] <= number + more.get(what, 0) for what, number in before.items())


@pytest.mark.parametrize("name", NAMES)
def test_repeated_operations_leak_no_resources(cluster, name, measured):
    before = {node.name: held(node) for node in cluster.nodes}
    repeat(cluster, name, TIMES)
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
            measured(f"{TIMES} {name}, {node}: {json.dumps(changed)}")
