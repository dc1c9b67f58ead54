"""Ordinary files on the mount, beside the plain disk and GlusterFS, and what they cost a node and its backup."""

import json
import os
import random
import shutil
import sys
import tarfile
import time
from collections import defaultdict
from pathlib import Path

from backup import LONG, back_up
from common import Bench
from disk import own_disk
from gluster import gluster
from table import Reach

from harness import LOG_SCHEMA, DevCluster, Node, run, wait_for
from harness.backups import Target, backing_up, configure, status

FILE_WORK = Path(__file__).with_name("file_work.py")
LARGE_MB = 400
TAR_DIRECTORIES, TAR_FILES = 52, 1000

# A million files take up to half an hour to create.
GROWTH_SECONDS = 3600

# The steps of file_work.py: what each one is, its unit, and its goal beside the plain disk.
STEPS = {
    "write": (f"a file of {LARGE_MB} MB written and synced", "MB/s", Reach(ratio=0.25)),
    "read": ("that file read again", "MB/s", Reach(ratio=0.9)),
    "synced": ("400 files of 4 KB, each synced", "/s", None),
    "tar": ("tar x of 1,053 files and folders", "/s", None),
    "list": ("ls -lR of them", "/s", Reach(ratio=0.2)),
    "grep": ("grep -r in them", "/s", None),
    "remove": ("rm -r of them", "/s", None),
    "tars": ("eight tar x at once", "/s", None),
}


def files(bench: Bench) -> None:
    bench.needs(8e6 * LARGE_MB * bench.options.runs)
    cluster = bench.fresh_cluster()
    beside_peers(bench, cluster)
    commits_beside_a_large_file(bench, cluster)
    backup_of_a_small_change(bench, cluster)
    bench.remove_cluster()
    bytes_written(bench)


def file_work(*arguments: object, deadline: float = 4 * LONG) -> dict[str, float]:
    return json.loads(run(sys.executable, FILE_WORK, *arguments, deadline=deadline).stdout)


def make_archive(directory: Path) -> Path:
    """Its files have the sizes of source code."""
    chance, top = random.Random(1), directory / "sources"
    for number in range(TAR_FILES):
        path = top / str(number % TAR_DIRECTORIES) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(chance.randbytes(int(chance.lognormvariate(7.5, 1))).hex())
    with tarfile.open(directory / "sources.tar", "w") as archive:
        archive.add(top, "sources")
    shutil.rmtree(top)
    return directory / "sources.tar"


def beside_peers(bench: Bench, cluster: DevCluster) -> None:
    archive, rates = make_archive(bench.directory), defaultdict(list)
    (bench.directory / "files").mkdir()
    with gluster(bench.directory / "gluster") as volume:
        mounts = {"plain": bench.directory / "files", "ours": cluster.leader().mount}
        mounts |= {"GlusterFS": volume} if volume else {}
        for _ in range(bench.options.runs):
            for name, mount in mounts.items():
                for step, rate in file_work("steps", mount, archive, LARGE_MB).items():
                    rates[name, step].append(rate)
    for step, (what, unit, reach) in STEPS.items():
        bench.note(what, unit, rates["ours", step], rates["plain", step], reach)
        if volume:
            peer = rates["GlusterFS", step]
            bench.note(what, unit, rates["ours", step], peer, Reach(ratio=1), "GlusterFS")


def counter(nodes: list[Node], name: str) -> int:
    """The sum of one of the counters in proc_pid_io(5)."""
    texts = [Path(f"/proc/{node.pid}/io").read_text().split() for node in nodes]
    return sum(int(words[words.index(f"{name}:") + 1]) for words in texts)


def until_replicated(node: Node) -> None:
    def is_replicated() -> bool:
        return not node.by_socket("/cluster")[1]["blocks"]["under_replicated_bytes"]

    wait_for(is_replicated, LONG, "three copies")


def commits_beside_a_large_file(bench: Bench, cluster: DevCluster) -> None:
    leader, waits = cluster.leader(), []
    cluster.create("log.db", *LOG_SCHEMA)
    for number in range(bench.options.runs):
        with cluster.writing("log.db", leader) as (writer,):
            began = writer.times()[-1]
            file_work("large", leader.mount / f"large-{number}", LARGE_MB)
        waits.append(writer.gap(began))
    bench.note("longest wait of a COMMIT beside a large file", "s", waits, None, Reach(most=0.1))


def bytes_written(bench: Bench) -> None:
    with own_disk(bench.directory, 8e9) as disk:
        try:
            leader = bench.fresh_cluster(directory=disk.path / "dev").leader()
            before = disk.written()
            file_work("large", leader.mount / "large", LARGE_MB)
            until_replicated(leader)
            times = (disk.written() - before) / 1e6 / LARGE_MB
        finally:
            bench.remove_cluster()
    bench.note(
        "bytes written by all nodes for a large file", "times", [times], None, Reach(most=3.5)
    )


def backup_of_a_small_change(bench: Bench, cluster: DevCluster) -> None:
    """One small file changes, and the drill of everything runs, as it does once a day."""
    leader, target = cluster.leader(), Target.in_directory(bench.directory / "backup")

    def stored_bytes() -> int:
        return sum(path.stat().st_size for path in target.directory.rglob("*") if path.is_file())

    def drill() -> None:
        last = status(leader)["proven_ms"]
        configure(cluster.nodes, drill_interval="5s")
        wait_for(lambda: status(leader)["proven_ms"] != last, LONG, "a drill")
        configure(cluster.nodes, drill_interval="0s")

    with backing_up(cluster.nodes, target):
        back_up(bench, leader)
        drill()
        stored, read = stored_bytes(), counter(cluster.nodes, "rchar")
        run("cp", __file__, leader.mount / "small")
        back_up(bench, leader)
        drill()
        what = f"a backup of {stored / 1e9:.1f} GB after one small change"
        bench.note(f"{what}: uploaded", "MB", [(stored_bytes() - stored) / 1e6])
        bench.note(f"{what}: read", "MB", [(counter(cluster.nodes, "rchar") - read) / 1e6])
    shutil.rmtree(target.directory)


def anonymous_bytes(node: Node) -> int:
    words = Path(f"/proc/{node.pid}/status").read_text().split()
    return 1024 * int(words[words.index("RssAnon:") + 1])


def starts(bench: Bench) -> None:
    """The start and the memory of a node, with ten times as many bytes, and with ten times as many files."""
    large_mb, count = (200, 5000) if bench.options.quick else (1000, 100_000)
    bench.needs(12e6 * large_mb)
    for command, first, name in (
        ("large", large_mb, "MB in large files"),
        ("many", count, "files"),
    ):
        cluster, total = bench.fresh_cluster(nodes=1), 0
        for more in (first, 9 * first):
            total += more
            file_work(command, cluster.leader().mount / str(total), more, deadline=GROWTH_SECONDS)
            cluster.stop()
            os.sync()
            began = time.monotonic()
            node = cluster.start().leader()
            run("stat", node.mount / str(total))
            bench.note(f"a node with {total:,} {name} starts", "s", [time.monotonic() - began])
            run("bash", "-c", 'find "$0" -type f | wc -l', node.mount, deadline=GROWTH_SECONDS)
            until_replicated(node)
            bench.note("its memory, after they were listed", "MB", [node.resident() / 1e6])
            bench.note("of that, without the program's file", "MB", [anonymous_bytes(node) / 1e6])
    bench.remove_cluster()
