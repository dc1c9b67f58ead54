"""Small writes into large files, and the soak: cases of the part `growth`."""

import os
import random
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import soak
from common import Bench
from growth_case import Case, Cost, metered
from growth_names import with_application
from soak import PAGE_BYTES, PAGES, io_bytes, running, scattered_pages, used_bytes

from harness import Node

SYNCED_WRITES = 100


def synced_costs(nodes: list[Node], path: Path, kind: str) -> Iterator[Cost]:
    chance, pages = random.Random(1), path.stat().st_size // PAGE_BYTES
    with path.open("r+b", 0) as file:
        cancelled = io_bytes(nodes, "cancelled_write_bytes")
        with metered(nodes) as used:
            for page in chance.sample(range(pages), SYNCED_WRITES):
                os.pwrite(file.fileno(), os.urandom(PAGE_BYTES), page * PAGE_BYTES)
                os.fsync(file)
        cancelled = io_bytes(nodes, "cancelled_write_bytes") - cancelled
    for what, unit, amount, goal in (
        ("bytes that all nodes write", "kB", used.written_bytes / 1000, "≤ 100"),
        ("of those, not removed from the page cache", "kB", (used.written_bytes - cancelled) / 1000, ""),
        ("processor time", "ms", 1000 * used.cpu_seconds, ""),
    ):  # fmt: skip
        yield Cost(f"4 KiB into a {kind} file: {what}", unit, amount / SYNCED_WRITES, goal)


def synced_write(bench: Bench, gigabytes: int) -> Iterator[Cost]:
    cluster, _, top = with_application(bench)
    with (top / "sparse").open("wb") as file:
        file.truncate(gigabytes * 10**9)
    yield from synced_costs(cluster.nodes, top / "sparse", "sparse")


def synced_write_without_holes(bench: Bench, megabytes: int) -> Iterator[Cost]:
    """All blocks are equal, so the disks store only one."""
    cluster, _, top = with_application(bench)
    block = os.urandom(4 << 20)
    with (top / "full").open("wb", 0) as file:
        for _ in range(megabytes * 10**6 // len(block)):
            file.write(block)
    yield from synced_costs(cluster.nodes, top / "full", "full")


def scattered_writes(bench: Bench, seconds: int) -> Iterator[Cost]:
    """0.8 MB a second into a file of 64 MiB, outside the directory of any application. The part `scattered` is inside."""
    nodes = bench.fresh_cluster().nodes
    path = nodes[0].mount / "pages"
    path.write_bytes(os.urandom(PAGES * PAGE_BYTES))
    before = peak = used_bytes(nodes[0].data)
    with running([(200, partial(scattered_pages, path, 400))]) as written:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(0.5)
            peak = max(peak, used_bytes(nodes[0].data))
    yield Cost("what the program has written", "MB", written.value / 1e6)
    yield Cost("the most that a data directory has grown", "MB", (peak - before) / 1e6, "≤ 256")


def short_soak(bench: Bench, seconds: int) -> Iterator[Cost]:
    first, *_, last = soak.samples(bench, seconds)
    for what, ratio, goal in soak.ratios(first, last):
        yield Cost(what, "for a byte of the programs", ratio, f"≤ {goal}" if goal else "")
    yield Cost("memory of the largest node", "MB", last.memory_bytes / 1e6)


CASES = [
    Case(synced_write, "GB", size=1, quick_size=1),
    Case(synced_write_without_holes, "MB", size=1000, quick_size=20),
    Case(scattered_writes, "seconds", size=30, quick_size=2),
    Case(short_soak, "seconds", size=30, quick_size=2),
]
