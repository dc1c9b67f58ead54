"""What a node writes and sends in a day. Each machine has ext4 on a disk of its own, and the bytes are counted at the
block device and at the network interface, with all headers."""

import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from common import Bench
from guarded_site import GuardedSite, in_site

from harness import end_process, run, spawn
from harness.faulty_disk import FaultyDisk
from harness.machine import Machine
from harness.processes import children

DAY_SECONDS = 86_400
# Each program has its directory as the argument. All hold a lock, as Gitea and many other applications do.
LOCK = """import fcntl, os, secrets, sqlite3, sys, time
os.chdir(sys.argv[1])
fcntl.flock(lock := open("lock", "w"), fcntl.LOCK_EX)
"""
APPLICATIONS = {
    "an idle application": "while not time.sleep(1): pass",
    "one log line a second": """
with open("log", "w") as log: log.write(secrets.token_urlsafe(1_500_000))
log = open("log", "a", 1)
while not time.sleep(1): print(secrets.token_urlsafe(75), file=log)""",
    "one commit a second": """
database = sqlite3.connect("app.db", timeout=10, isolation_level=None)
database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE t(x)")
while not time.sleep(1): database.execute("INSERT INTO t VALUES (?)", [secrets.token_urlsafe(75)])""",
}
# An application's start, and the checkpoints after it, are not counted.
SETTLE_SECONDS = 5


def wear(bench: Bench) -> None:
    in_site(bench, partial(measure, bench), is_simulated=True)


def written_bytes(disk: FaultyDisk) -> int:
    """Includes what the page cache still had. The seventh field counts sectors (Documentation/block/stat.rst)."""
    run("sync", "-f", disk.directory)
    device = disk.directory.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return 512 * int(fields[6])


def sent_bytes(machine: Machine) -> int:
    (link,) = json.loads(run("ip", "-n", machine.name, "-j", "-s", "link", "show", "eth0").stdout)
    return link["stats64"]["tx"]["bytes"]


def processor_seconds(machine: Machine) -> float:
    """Of the daemon and its helper."""
    daemon = machine.daemon_pid()
    # clock_getcpuclockid(3) of a process, which also counts its threads that have ended.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in (daemon, *children(daemon)))


@contextmanager
def running(command: Sequence[object], log: Path) -> Iterator[None]:
    process = spawn(*command, log=log)
    yield
    assert process.poll() is None, log.read_text()
    process.kill()
    end_process(process)


def measure(bench: Bench, site: GuardedSite) -> None:
    machines, seconds = site.site.nodes, 30 if bench.options.quick else 120
    leader = machines.index(site.holder)

    def totals() -> list[list[float]]:
        return [
            [written_bytes(disk) for disk in site.disks],
            [sent_bytes(machine) for machine in machines],
            [processor_seconds(machine) for machine in machines],
        ]

    for number, (what, code) in enumerate(APPLICATIONS.items()):
        name, command = f"app{number}", [sys.executable, "-c", LOCK + code]
        (site.plain / name).mkdir()
        with (
            running([*command, site.plain / name], site.directory / "plain.log"),
            site.guarded(name, [*command, site.holder.mount / name]),
        ):
            time.sleep(SETTLE_SECONDS)
            before, began = totals(), time.monotonic()
            time.sleep(seconds)
            after, took = totals(), time.monotonic() - began
        written, sent, processor = (
            [(b - a) / took for a, b in zip(first, last, strict=True)]
            for first, last in zip(before, after, strict=True)
        )
        written, sent = ([rate * DAY_SECONDS / 1e6 for rate in rates] for rates in (written, sent))
        for role, indices in (("the leader", [leader]), ("a follower", {0, 1, 2} - {leader})):
            of = f"{what}: {role}"
            bench.note(f"{of} writes", "MB a day", [written[at] for at in indices], written[-1:])
            bench.note(f"{of} sends", "MB a day", [sent[at] for at in indices])
            bench.note(f"{of} uses", "% of a core", [100 * processor[at] for at in indices])
