"""Small files, small commits, scattered writes and PostgreSQL in the directory of an application."""

import os
import random
import re
import shutil
import time
from collections import defaultdict
from functools import partial
from pathlib import Path

from common import Bench, Skipped, with_table
from directories import STEPS, file_work, make_archive
from guarded_site import MODES, SLOW_SYNC_SECONDS, GuardedSite, in_site
from peers import POSTGRES

from harness import LONG, end_process, run, spawn, wait_for

SCATTERED_FILE_MB, SCATTERED_WRITES_PER_SECOND = 64, 200
# Old content stays for up to three minutes, so the space is steady only after some more.
SCATTERED_SECONDS, QUICK_SCATTERED_SECONDS = 360, 20
AS_POSTGRES = [
    "setpriv",
    "--reuid=postgres",
    "--regid=postgres",
    "--clear-groups",
    "env",
    "-C",
    "/",
]
PGBENCH_TRANSACTIONS = 1000


def guarded(bench: Bench) -> None:
    for is_simulated in (False, True):
        in_site(bench, partial(measure, bench), is_simulated)


def measure(bench: Bench, site: GuardedSite) -> None:
    site.set_sync_seconds(SLOW_SYNC_SECONDS)
    archive = make_archive(site.directory)
    for number, (mode, flags) in enumerate(MODES.items()):
        where = "in a guarded directory" + mode + ", with syncs of 5 ms" * bool(site.disks)
        with site.guarded(f"idle-{number}", ["sleep", "infinity"], flags=flags) as guard:
            places = (guard.data, site.plain)
            if not flags:
                small_transactions(bench, places, where)
            rates = defaultdict(list)
            for _ in range(1 if site.disks else bench.options.runs):
                for place in places:
                    for step, rate in file_work("small", place, archive).items():
                        rates[step, place].append(rate)
            for step in ("tar", "list", "grep", "remove"):
                what, unit, _ = STEPS[step]
                bench.note(f"{what}, {where}", unit, *(rates[step, place] for place in places))


def small_transactions(bench: Bench, places: tuple[Path, Path], where: str) -> None:
    for place in places:
        with_table(place / "small.db")
    cases = [("writes", place / "small.db", bench.options.seconds, "FULL") for place in places]
    bench.note(f"small transactions {where}", "/s", *bench.runs(*cases), beside="FULL")


def scattered(bench: Bench) -> None:
    in_site(bench, partial(measure_scattered, bench), is_simulated=False)


def measure_scattered(bench: Bench, site: GuardedSite) -> None:
    """Overwrites random pages of 4 KiB at 0.8 MB a second, and syncs each second."""

    def used_bytes(directory: Path) -> int:
        # A file may be removed while it is counted.
        return int(run("du", "-sB1", directory, check=False).stdout.split()[0])

    chance, peaks = random.Random(1), defaultdict(int)
    parts = {"all of the data directory": "", "blocks": "blocks", "tree": "dbs", "log": "raft"}
    with site.guarded("scattered", ["sleep", "infinity"]) as guard:
        file_work("large", guard.data / "large", SCATTERED_FILE_MB)
        pages = (guard.data / "large").stat().st_size // 4096
        began = time.monotonic()
        with open(guard.data / "large", "r+b", 0) as file:
            for second in range(
                QUICK_SCATTERED_SECONDS if bench.options.quick else SCATTERED_SECONDS
            ):
                for page in chance.sample(range(pages), SCATTERED_WRITES_PER_SECOND):
                    os.pwrite(file.fileno(), os.urandom(4096), page * 4096)
                os.fsync(file)
                for part, directory in parts.items():
                    peaks[part] = max(peaks[part], used_bytes(site.holder.data / directory))
                time.sleep(max(0, began + second + 1 - time.monotonic()))
    for part, peak in peaks.items():
        bench.note(f"scattered writes into 64 MB, the most space: {part}", "MB", [peak / 1e6])


def pgbench(bench: Bench) -> None:
    if POSTGRES is None:
        raise Skipped("PostgreSQL is not installed")
    for is_simulated in (False, True):
        in_site(bench, partial(measure_pgbench, bench), is_simulated)


def measure_pgbench(bench: Bench, site: GuardedSite) -> None:
    """One client with pgbench's default script. Each transaction ends with a sync, so write-behind changes nothing."""
    template, ports = site.directory / "postgres", (5001, 5002)
    places = (site.holder.mount / "postgres", site.plain / "postgres")
    template.mkdir()
    shutil.chown(template, "postgres", "postgres")
    run(
        "chmod",
        "755",
        site.directory.parent,
        site.directory,
        site.holder.directory,
        site.holder.mount,
    )
    run(*AS_POSTGRES, POSTGRES / "initdb", "--no-sync", "-A", "trust", template)
    for place in places:
        run("cp", "-a", template, place, deadline=10 * LONG)
    servers = [
        [*AS_POSTGRES, POSTGRES / "postgres", "-D", place, "-p", port, "-k", ""]
        for place, port in zip(places, ports, strict=True)
    ]
    count = PGBENCH_TRANSACTIONS // (5 if site.disks else 1)

    def call(tool: str, port: int, *arguments: object, check: bool = True) -> str:
        where = ["env", "PGHOST=127.0.0.1", f"PGPORT={port}", "PGUSER=postgres"]
        return run(*where, POSTGRES / tool, *arguments, check=check, deadline=10 * LONG).stdout

    def latency_ms(port: int) -> float:
        said = call("pgbench", port, "-n", "-t", count)
        return float(re.findall(r"latency average = ([\d.]+)", said)[0])

    alone = spawn(*servers[1], log=site.directory / "postgres.log")
    with site.guarded("postgres", servers[0]):
        for port in ports:
            wait_for(
                lambda port=port: "accepting" in call("pg_isready", port, check=False), 4 * LONG
            )
            call("pgbench", port, "-i", "-s", "1")
        site.set_sync_seconds(SLOW_SYNC_SECONDS)
        before = site.written_bytes()
        rounds = [list(map(latency_ms, ports)) for _ in range(bench.options.runs)]
        written = (site.written_bytes() - before) / (count * len(rounds))
        what = "pgbench in a guarded directory" + ", with syncs of 5 ms" * bool(site.disks)
        bench.note(what, "ms", *map(list, zip(*rounds, strict=True)))
        if not site.disks:
            bench.note(f"{what}: written by the leader for a commit", "KB", [written / 1000])
        site.set_sync_seconds(0)
    alone.terminate()
    end_process(alone)
