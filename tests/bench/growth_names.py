"""Directories with many names: cases of the part `growth`."""

from collections.abc import Iterator
from pathlib import Path

from common import Bench
from directories import file_work
from growth_case import STEP_SECONDS, Case, Cost, metered

from harness import DevCluster, Node
from harness.guards import wait_for_state

HANDLES = 50
LISTINGS = 10


def with_application(bench: Bench) -> tuple[DevCluster, Node, Path]:
    """A new cluster, its leader, and the directory of an application with write-behind that runs there."""
    cluster = bench.fresh_cluster()
    leader = cluster.leader()
    options = ["--yes", "--write-behind", "--lease", "30s", "--prefer", leader.name]
    cluster.command("app", "add", "app", "--dir", cluster.directory, *options, "--", "sleep", "inf")
    wait_for_state(leader, "app", "running", node=leader.name)
    return cluster, leader, leader.mount / "app"


def many_files(bench: Bench, count: int) -> Iterator[Cost]:
    cluster, leader, top = with_application(bench)
    with metered(cluster.nodes) as used:
        file_work("scatter", top / "many", count, deadline=STEP_SECONDS)
        for node in cluster.nodes:
            node.barrier(60)
    yield Cost("creating them: processor time of all nodes", "s", used.cpu_seconds, "ratio ≤ 11")
    yield Cost("bytes that all nodes write", "MB", used.written_bytes / 1e6)
    opened = file_work("handles", top / "many", HANDLES, leader.pid)
    yield Cost("time to the first name", "ms", 1000 * opened["seconds"], "≤ 10")
    yield Cost("memory of an open handle", "kB", opened["bytes"] / 1000, "≤ 100")
    with metered([leader]) as used:
        file_work("listings", top / "many", 1)
    yield Cost("listing them: processor time", "s", used.cpu_seconds)


def hard_links(bench: Bench, count: int) -> Iterator[Cost]:
    _, leader, top = with_application(bench)
    with metered([leader]) as used:
        file_work("links", top / "links", count, deadline=STEP_SECONDS)
    yield Cost("making them: processor time", "s", used.cpu_seconds)
    listed = file_work("listings", top / "links", LISTINGS)
    yield Cost("listing them", "ms", 1000 * listed["seconds"], "ratio ≤ 11")


CASES = [
    Case(many_files, "files in a directory", size=20_000, quick_size=1000),
    Case(hard_links, "names of a file", size=300, quick_size=300),
]
