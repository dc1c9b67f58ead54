#!/usr/bin/env python3
"""The nemesis of half faults: disks and links that are slow, hung or full, with the default timers and lease.

A client counts through a sound machine all the time. A fault that the application should survive must not restart it,
and after any other fault it has to count again within 15 s. No count may be lost. The seed chooses the order of the
faults, the application's machine and the leader. The times are only meaningful on an otherwise idle machine.
"""

import argparse
import os
import random
import shutil
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import LONG, isolation, run, wait_for
from harness.faulty_site import FaultySite
from harness.guards import check_counts, status_of
from harness.programs import newest_build
from harness.site import NAMES, SiteMachine
from harness.slow_links import distance, slow_router

APPLICATION = "web"
OUTAGE_SECONDS_MAX = 15
# A fault that should change nothing lasts for two leases.
HARMLESS_SECONDS = 8


@dataclass
class Roles:
    site: FaultySite
    # The application's machine.
    holder: SiteMachine
    other: SiteMachine
    # The client uses this machine's guard.
    entry: SiteMachine


@contextmanager
def hung_disk(roles: Roles) -> Iterator[None]:
    roles.site.disks[roles.holder].hang()
    yield


@contextmanager
def slow_disk(roles: Roles) -> Iterator[None]:
    roles.site.disks[roles.holder].set_sync_seconds(1.5)
    yield


@contextmanager
def full_disk(roles: Roles) -> Iterator[None]:
    roles.site.disks[roles.holder].fill(free_mib=20)
    yield


def loss_beside_distant_node(round_trip_ms: int) -> Callable[[Roles], AbstractContextManager[None]]:
    @contextmanager
    def fault(roles: Roles) -> Iterator[None]:
        with distance(roles.site.network, roles.other.name, round_trip_ms):
            time.sleep(2)
            roles.holder.unplug()
            yield

    return fault


@contextmanager
def short_stall(roles: Roles) -> Iterator[None]:
    roles.site.disks[roles.holder].hang()
    time.sleep(3)
    roles.site.repair_disks()
    yield


@contextmanager
def other_disk_hangs(roles: Roles) -> Iterator[None]:
    roles.site.disks[roles.other].hang()
    time.sleep(HARMLESS_SECONDS)
    yield


@contextmanager
def all_disks_slow(roles: Roles) -> Iterator[None]:
    for disk in roles.site.disks.values():
        disk.set_sync_seconds(1.5)
    time.sleep(HARMLESS_SECONDS)
    yield


@contextmanager
def other_node_lost_beside_distant_one(roles: Roles) -> Iterator[None]:
    with distance(roles.site.network, roles.entry.name, 200):
        time.sleep(2)
        roles.other.unplug()
        time.sleep(HARMLESS_SECONDS)
        yield


@contextmanager
def copy_through_router(roles: Roles) -> Iterator[None]:
    source, copy = roles.site.folder / "video", roles.holder.mount / "video"
    source.write_bytes(os.urandom(40 << 20))
    with slow_router(roles.site.network, NAMES, mbit=20, queue_ms=300):
        run("cp", source, copy, deadline=4 * LONG)
    run("rm", copy)
    yield


MOVING = {
    "hung disk": hung_disk,
    "slow disk": slow_disk,
    "full disk": full_disk,
    "loss, third node 70 ms away": loss_beside_distant_node(70),
    "loss, third node 200 ms away": loss_beside_distant_node(200),
}
HARMLESS = {
    "stall of 3 s": short_stall,
    "another disk hangs": other_disk_hangs,
    "all disks are slow": all_disks_slow,
    "another node is lost, third one 200 ms away": other_node_lost_beside_distant_one,
    "copy through a slow router": copy_through_router,
}


@contextmanager
def counting(roles: Roles) -> Iterator[list[tuple[float, dict]]]:
    """Yields a growing list of the complete counts, each with its time."""
    counts, is_over = [], threading.Event()

    def count() -> None:
        while not is_over.wait(0.2):
            answer = roles.site.get("/count", roles.entry.address, timeout=5)
            if "count" in answer and "file" not in answer:
                counts.append((time.monotonic(), answer))

    thread = threading.Thread(target=count)
    thread.start()
    try:
        wait_for(lambda: counts, LONG, "a first count")
        yield counts
    finally:
        is_over.set()
        thread.join()


def inject(roles: Roles, name: str) -> tuple[float, str]:
    """Returns the longest time between two counts, and the promise that was broken, if any."""
    site, moves = roles.site, name in MOVING
    with counting(roles) as counts:
        with (MOVING | HARMLESS)[name](roles):
            if moves:
                wait_for(lambda: counts[-1][1]["node"] != roles.holder.name, LONG, "a failover")
        site.repair_disks()
        for machine in site.nodes:
            machine.repair()
        repaired = time.monotonic()
        wait_for(lambda: counts[-1][0] > repaired, LONG, "a count after the repair")
    site.wait_ready()
    site.wait_for_standbys(APPLICATION)
    check_counts(roles.holder, APPLICATION, [answer for _, answer in counts])
    outage = max(later - earlier for (earlier, _), (later, _) in pairwise(counts))
    instances = {(answer["epoch"], answer["pid"]) for _, answer in counts}
    if len(instances) > 1 + moves:
        return outage, "a needless restart"
    return outage, "too long an outage" if moves and outage > OUTAGE_SECONDS_MAX else ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=1, help="how often each fault is injected")
    parser.add_argument(
        "--faults", nargs="+", choices=MOVING | HARMLESS, default=[*MOVING, *HARMLESS]
    )
    options, program = parser.parse_args(), newest_build()
    if reason := isolation.why_not(program):
        sys.exit(reason)
    folder, rng = Path(tempfile.mkdtemp(prefix="half-faults-")), random.Random(options.seed)
    print(f"the logs are in {folder} until the run has passed", flush=True)
    isolation.enter()
    site, outages, failed = FaultySite(folder, program, disk_mib=2048), defaultdict(list), 0
    try:
        site.start().run_application(APPLICATION, site.nodes[0])
        for _ in range(options.rounds):
            for name in rng.sample(options.faults, len(options.faults)):
                holder = site.node(status_of(site.leader(), APPLICATION)["node"])
                others = rng.sample([one for one in site.nodes if one is not holder], 2)
                leader = rng.choice([holder, others[0]])
                site.lead(leader)
                outage, broken = inject(Roles(site, holder, *others), name)
                outages[name].append(outage)
                failed += bool(broken)
                print(f"{name}, on {holder} under {leader}: {outage:.1f} s {broken}", flush=True)
    finally:
        site.clear()
    for name, times in outages.items():
        print(f"{name}: {len(times)} times, at most {max(times):.1f} s without a count")
    if not failed:
        shutil.rmtree(folder)
    print(f"{options.rounds * len(options.faults) - failed} passed, {failed} failed, 0 skipped")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
