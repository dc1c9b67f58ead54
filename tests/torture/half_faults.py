#!/usr/bin/env python3
"""The nemesis of half faults: disks, mounts and links that are slow, hung or full, with the default timers.

A client counts all the time. A fault that the application should survive must not restart it (do-no-harm). After any
other fault it has to count again within 15 s, and `status` has to name the cause (route-around). No count may be lost.
The seed chooses the order of the faults, the roles of the machines, and the leader. On a busy machine, set
LITEFS_PY_TIMEOUT_FACTOR, which multiplies the 15 s, and raise --lease.
"""

import argparse
import json
import random
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import driver
from half_fault_kinds import KINDS, KINDS_WITH_WITNESS, Kind, Roles

from harness import LONG, wait_for
from harness.client_network import FRONT, client_network
from harness.faulty_disk import FaultyDisk
from harness.guards import check_counts, status_of
from harness.processes import TIMEOUT_FACTOR
from harness.programs import newest_build
from harness.site import NAMES, Site
from harness.witness import wait_until_vote_is_free

APPLICATION = "web"
OUTAGE_SECONDS_MAX = 15 * TIMEOUT_FACTOR


@dataclass
class Outcome:
    # The longest time between two counts.
    outage_seconds: float
    restarts: int
    # The promise that was broken, if any.
    problem: str


@contextmanager
def counting(roles: Roles, kind: Kind) -> Iterator[list[tuple[float, dict]]]:
    """Yields a growing list of the complete counts, each with its time."""
    counts, is_over = [], threading.Event()
    # A connection to an address that has moved gets no answer, while one to a guard waits for the next instance.
    host, timeout = (FRONT, 1) if kind.is_floating else (roles.entry.address, 5)

    def count() -> None:
        while not is_over.wait(0.1):
            answer = roles.site.get("/count", host, timeout)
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


def names_cause(roles: Roles, cause: str) -> bool:
    def is_named() -> bool:
        lines = roles.entry.ask_cli("status", check=False).stdout.splitlines()
        return any(roles.holder.name in line and cause in line for line in lines)

    try:
        return wait_for(is_named, 5)
    except AssertionError:
        return False


def inject(roles: Roles, kind: Kind) -> Outcome:
    site, moves, is_explained = roles.site, bool(kind.cause), True
    with counting(roles, kind) as counts:
        with kind.inject(roles):
            if moves:
                wait_for(lambda: counts[-1][1]["node"] != roles.holder.name, LONG, "a failover")
                is_explained = names_cause(roles, kind.cause)
        roles.repair()
        repaired = time.monotonic()
        wait_for(lambda: counts[-1][0] > repaired, LONG, "a count after the repair")
    site.wait_ready()
    if site.witness:
        wait_until_vote_is_free(site.nodes)
    site.wait_for_standbys(APPLICATION)
    check_counts(roles.holder, APPLICATION, [answer for _, answer in counts])
    outage = max(later - earlier for (earlier, _), (later, _) in pairwise(counts))
    restarts = len({(answer["epoch"], answer["pid"]) for _, answer in counts}) - 1
    problems = {
        "a needless restart": restarts > moves,
        "too long an outage": outage > OUTAGE_SECONDS_MAX,
        "status does not name the cause": not is_explained,
    }
    return Outcome(outage, restarts, ", ".join(text for text, is_so in problems.items() if is_so))


def schedule(options: argparse.Namespace, rng: random.Random) -> Iterator[str]:
    """Each round has every fault once. With --minutes, the rounds go on until that time is over."""
    end, rounds = time.monotonic() + options.minutes * 60, 0
    while rounds < options.rounds or time.monotonic() < end:
        rounds += 1
        for name in rng.sample(options.faults, len(options.faults)):
            if driver.stopping.is_set() or (rounds > options.rounds and time.monotonic() >= end):
                return
            yield name


def draw_roles(site: Site, kind: Kind, rng: random.Random) -> Roles:
    holder = site.node(status_of(site.leader(), APPLICATION)["node"])
    others = [one for one in site.nodes if one is not holder]
    if site.witness:
        # The client uses the machine that the fault leaves alone.
        return Roles(site, holder, others[0], NAMES[-1], others[0] if kind.cause else holder)
    other, third = rng.sample(others, 2)
    return Roles(site, holder, other, third.name, third)


def torture(site: Site, options: argparse.Namespace) -> dict[str, list[Outcome]]:
    rng, outcomes = random.Random(options.seed), defaultdict(list)
    lease = ["--lease", options.lease] if options.lease else []
    site.run_application(APPLICATION, site.nodes[0], *lease, address=FRONT)
    for name in schedule(options, rng):
        kind = KINDS_WITH_WITNESS[name]
        roles = draw_roles(site, kind, rng)
        kind.prepare(roles)
        leader = rng.choice([roles.holder, roles.other])
        site.lead(leader)
        outcome = inject(roles, kind)
        outcomes[name].append(outcome)
        result = f"{outcome.outage_seconds:.1f} s {outcome.problem}"
        print(f"{name}, on {roles.holder} under {leader}: {result}", flush=True)
    return outcomes


def torment(options: argparse.Namespace, directory: Path) -> Iterator[bool]:
    site = Site(directory, newest_build(), options.witness, partial(FaultyDisk, mib=3072))
    try:
        with client_network(site.start()):
            outcomes = torture(site, options)
    finally:
        site.clear()
    if options.outcomes:
        options.outcomes.write_text(json.dumps(outcomes, default=asdict))
    for name, some in outcomes.items():
        longest = max(one.outage_seconds for one in some)
        print(f"{name}: {len(some)} times, at most {longest:.1f} s without a count")
        yield from (not one.problem for one in some)


def main() -> int:
    parser = driver.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="how often each fault is injected")
    parser.add_argument("--minutes", type=float, default=0, help="go on for at least this long")
    parser.add_argument("--witness", action="store_true", help="two nodes and a witness")
    parser.add_argument("--faults", nargs="+", choices=KINDS_WITH_WITNESS, help="default: all")
    parser.add_argument("--lease", help="the application's; default: that of litefs-py run")
    parser.add_argument("--outcomes", type=Path, help="write all outcomes to this file, in JSON")
    options = parser.parse_args()
    kinds = KINDS_WITH_WITNESS if options.witness else KINDS
    options.faults = options.faults or list(kinds)
    if unfit := set(options.faults) - set(kinds):
        parser.error(f"{unfit.pop()!r} needs --witness")
    return driver.main(
        "half-faults-witness" if options.witness else "half-faults", options, torment
    )


if __name__ == "__main__":
    sys.exit(main())
