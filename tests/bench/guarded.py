"""Small files, small commits and scattered writes in the directory of an application."""

import shutil
from collections import defaultdict
from functools import partial
from pathlib import Path

from common import Bench, with_table
from folders import STEPS, file_work, make_archive
from guarded_site import SLOW_SYNC_SECONDS, GuardedSite, in_site

from harness import LONG, run, wait_for

TREE = ".litefs-files"
SCATTERED_FILE_MB, SCATTERED_WRITES = 64, 400


def guarded(bench: Bench) -> None:
    for is_simulated in (False, True):
        in_site(bench, partial(measure, bench), is_simulated)


def measure(bench: Bench, site: GuardedSite) -> None:
    site.set_sync_seconds(SLOW_SYNC_SECONDS)
    where = "in a guarded directory" + ", with syncs of 5 ms" * bool(site.disks)
    with site.guarded("idle", ["sleep", "infinity"]) as guard:
        places = (guard.data, site.plain)
        for place in places:
            with_table(place / "small.db")
        cases = [("writes", place / "small.db", bench.options.seconds, "FULL") for place in places]
        bench.note(f"small transactions {where}", "/s", *bench.runs(*cases), beside="FULL")
        archive, rates = make_archive(site.folder), defaultdict(list)
        for _ in range(1 if site.disks else bench.options.runs):
            for place in places:
                for step, rate in file_work("small", place, archive).items():
                    rates[step, place].append(rate)
        for step in ("tar", "list", "grep", "remove"):
            what, unit, _ = STEPS[step]
            bench.note(f"{what}, {where}", unit, *(rates[step, place] for place in places))
        if site.disks:
            scattered_writes(bench, site, guard.data / "large")


def scattered_writes(bench: Bench, site: GuardedSite, path: Path) -> None:
    site.set_sync_seconds(0)
    file_work("large", path, SCATTERED_FILE_MB)

    def used_bytes() -> int:
        # The pieces are in the tree's WAL too, until the node is idle.
        wait_for(lambda: site.holder.databases(tree=True)[TREE]["wal_bytes"] < 2e6, LONG)
        run("sync", "-f", site.holder.data)
        return shutil.disk_usage(site.holder.data).used

    before = used_bytes()
    file_work("scattered", path, SCATTERED_WRITES)
    taken = (used_bytes() - before) / (SCATTERED_WRITES * 4096)
    bench.note("space taken by scattered writes of 4 KiB, times their size", "", [taken])
