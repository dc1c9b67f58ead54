"""A mount with `mount.files`: small files, a large one, many of them, and what it costs a database."""

import os
import sys
import time
from pathlib import Path

from common import DB, Bench, work
from table import Reach

from backup import LONG, speed
from harness import DevCluster, run

MAKE_FILES = """
import os, sys, time
folder, count = sys.argv[1], int(sys.argv[2])
os.mkdir(folder); os.chdir(folder); began = time.monotonic()
for number in range(count):
    with open(str(number), "wb") as file: file.write(os.urandom(100))
print(count / (time.monotonic() - began))
"""


def files(bench: Bench) -> None:
    size, count = (200e6, 5000) if bench.options.quick else (1e9, 100_000)
    bench.needs(8 * size)
    flat = transactions(bench, bench.fresh_cluster(flat=True))
    cluster = bench.fresh_cluster()
    among_files = transactions(bench, cluster)
    bench.note(
        "small transactions with mount.files", "/s", among_files, flat, Reach(ratio=1), "without"
    )
    rates = [make_files(cluster.leader().mount / str(n), 500) for n in range(bench.options.runs)]
    bench.note(
        "small files made and closed", "/s", rates, among_files, Reach(ratio=0.3), "transactions"
    )
    large_file(bench, cluster, size)
    many_files(bench, count)
    bench.put_away()


def transactions(bench: Bench, cluster: DevCluster) -> list[float]:
    database = cluster.leader().db(DB)
    work("prepare", database)
    return bench.runs(("writes", database, bench.options.seconds, "FULL"))[0]


def make_files(folder: Path, count: int) -> float:
    return float(run(sys.executable, "-c", MAKE_FILES, folder, count, deadline=LONG).stdout)


def large_file(bench: Bench, cluster: DevCluster, size: float) -> None:
    """Once only: a second copy would find its pieces there."""
    source = bench.folder / "random"
    with source.open("wb") as file:
        file.writelines(os.urandom(1_000_000) for _ in range(int(size / 1e6)))
    copies = [cluster.leader().mount / "large", bench.folder / "copy"]
    ours, plain = ([speed(["cp", "--reflink=never", source, copy], copy)] for copy in copies)
    bench.note(f"a file of {size / 1e9:g} GB copied in", "MB/s", ours, plain, Reach(ratio=0.5))
    source.unlink()


def many_files(bench: Bench, count: int) -> None:
    cluster = bench.fresh_cluster(nodes=1)
    make_files(cluster.leader().mount / "many", count)
    cluster.stop()
    began = time.monotonic()
    node = cluster.start().leader()
    run("cksum", node.mount / "many/0")
    bench.note(f"a node with {count:,} files starts", "s", [time.monotonic() - began])
    run("ls", "-f", node.mount / "many", deadline=LONG)
    bench.note("its memory, after they were listed", "MB", [node.resident() / 1e6])
