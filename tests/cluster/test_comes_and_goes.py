"""Nothing that comes and goes leaves anything behind: connections, members, tokens, databases, clients, …

Each is repeated on a cluster that serves; then every daemon holds as many open files, threads, maps and rows as
before. `make torture PART=soak` does the same for half an hour under load.
"""

import json

import pytest

from harness import wait_for
from harness.churn import CHURN, DATABASE, SCHEMA, held

TIMES = 30
# What may be more afterwards: a pool that grew by some. Whatever leaks is there once for each time.
MORE = {"open files": 8, "threads": 10}
# A thread has up to four maps: its stack and its signal stack, each with a guard page.
MAPS_PER_THREAD, MORE_MAPS = 4, 20
NAMES = list(CHURN)


@pytest.fixture(scope="module", autouse=True)
def settled(shared_cluster):
    """Everything was there once, so that what is made at its first use is made."""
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
def test_nothing_stays(cluster, name, measured):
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
