"""The backup: what it costs writers, how many requests it makes, and how fast it is restored."""

import os
import shutil
import time
from collections import Counter
from pathlib import Path

from common import DB, Bench, Skipped, work
from table import Reach

from harness import Node, run
from harness.backups import Target, backing_up
from harness.s3 import Minio, Relay, find_minio

# Long enough for any of it on a slow disk.
LONG = 900


def backup(bench: Bench) -> None:
    size = 200e6 if bench.options.quick else 1e9
    bench.needs(8 * size)
    cost_to_writers(bench)
    programs = find_minio()
    if programs is None:
        raise Skipped("restores: there is no MinIO; tests/scripts/setup.sh s3 installs it")
    (bench.directory / "s3").mkdir()
    s3 = Minio(programs, bench.directory / "s3")
    try:
        requests(bench, s3.create())
        restores(bench, s3, size)
    finally:
        s3.kill()
        shutil.rmtree(s3.directory)
        bench.remove_cluster()


def back_up(bench: Bench, node: Node) -> None:
    run(bench.options.program, "backup", "now", "--config", node.config, deadline=LONG)


def cost_to_writers(bench: Bench) -> None:
    cluster, target = bench.cluster, Target.in_directory(bench.directory / "small")
    writes = ("writes", cluster.leader().db(DB), bench.options.seconds, "FULL")
    without, with_backup = [], []
    for _ in range(2 * bench.options.runs):
        without.append(work(*writes))
        with backing_up(cluster.nodes, target):
            back_up(bench, cluster.leader())
            with_backup.append(work(*writes))
    what = "small transactions with a backup to a directory"
    bench.note(what, "/s", with_backup, without, Reach(ratio=0.95), "without")


def requests(bench: Bench, s3: Minio) -> None:
    leader, seconds = bench.cluster.leader(), 20 * bench.options.seconds
    with Relay(s3.port) as relay:
        with backing_up(bench.cluster.nodes, s3.target("backups/small", relay.server_port)):
            back_up(bench, leader)
            relay.requests.clear()
            work("writes", leader.db(DB), seconds, "FULL")
            kinds = Counter(
                "LIST" if "list-type" in path else kind for kind, path in relay.requests
            )
        relay.shutdown()
    for kind, count in kinds.items():
        bench.note(f"{kind} requests for a busy database", "/day", [count * 86_400 / seconds])


def restores(bench: Bench, s3: Minio, size: float) -> None:
    """Beside a plain copy of the same file from the same target; both end with a sync."""
    node = bench.fresh_cluster(nodes=1).nodes[0]
    work("fill", node.db(DB), size, 100e6, deadline=LONG)
    directory, bucket = Target.in_directory(bench.directory / "large"), s3.target("backups/large")
    with backing_up([node], directory, bucket):
        back_up(bench, node)
    bench.remove_cluster()
    (whole,) = directory.directory.glob(f"{DB}/*/ltx/9/*")
    listed = [bench.options.program, "backup", "list", "--from", bucket.url, *bucket.secrets]
    line = run(*listed).stdout.partition(f"/{DB}/")[2].partition("?")[0]
    url = f"http://127.0.0.1:{s3.port}/backups/large/{DB}/{line}/0009/{whole.name}"
    file = bench.directory / "restored.db"
    for name, target, copy in (
        ("a directory", directory, ["cp", "--reflink=never", whole, file]),
        ("S3", bucket, ["curl", "--fail", "--silent", "--noproxy", "*", "--output", file, url]),
    ):
        restore = [
            bench.options.program,
            "restore",
            DB,
            file,
            "--from",
            target.url,
            *target.secrets,
        ]
        runs = [(speed(restore, file), speed(copy, file)) for _ in range(bench.options.runs)]
        ours, plain = map(list, zip(*runs, strict=True))
        what = f"{size / 1e9:g} GB restored from {name}"
        bench.note(what, "MB/s", ours, plain, Reach(ratio=0.7), copy[0])
    shutil.rmtree(directory.directory)


def speed(command: list[str | Path], file: Path) -> float:
    """MB a second at which a command writes this file."""
    os.sync()
    began = time.monotonic()
    run(*command, deadline=LONG)
    run("sync", file, deadline=LONG)
    rate = file.stat().st_size / 1e6 / (time.monotonic() - began)
    file.unlink()
    return rate
