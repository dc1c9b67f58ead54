"""How long an election takes, and how many terms, when the disks are slow or the nodes are far apart."""

import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from common import Bench
from guarded_site import GuardedSite, in_site

from harness import LONG, wait_for
from harness.machine import Machine
from harness.site import Site
from harness.slow_links import distance

# The time of a flush, and the round trip between any two nodes.
CONDITIONS_MS = [(0, 0), (30, 0), (30, 100), (30, 300)]


def kill_daemon(machine: Machine) -> None:
    """Its supervisor is stopped first, so that the daemon stays away until the machine is repaired."""
    machine.signal(signal.SIGSTOP, [machine.pid])
    machine.signal(signal.SIGKILL, [machine.daemon_pid()])


FAULTS = {"is killed": kill_daemon, "is cut off": Machine.unplug}


def elections(bench: Bench) -> None:
    in_site(bench, partial(measure, bench), is_simulated=True)


def measure(bench: Bench, guarded: GuardedSite) -> None:
    site = guarded.site
    for flush_ms, round_trip_ms in CONDITIONS_MS:
        guarded.set_sync_seconds(flush_ms / 1000)
        for name, fault in FAULTS.items():
            rounds = [election(site, round_trip_ms, fault) for _ in range(bench.options.rounds)]
            what = f"the leader {name}, with flushes of {flush_ms} ms, {round_trip_ms} ms apart"
            bench.note(f"{what}: a new leader", "s", [seconds for seconds, _ in rounds])
            bench.note(f"{what}: extra terms", "in all", [sum(terms - 1 for _, terms in rounds)])


def election(site: Site, round_trip_ms: int, fault: Callable[[Machine], None]) -> tuple[float, int]:
    """Returns the seconds and the terms from the fault until another node is the primary."""
    with ExitStack() as cables:
        for machine in site.nodes if round_trip_ms else []:
            cables.enter_context(distance(site.network, machine.name, round_trip_ms // 2))
        for machine in site.nodes:
            machine.barrier()
        leader = site.leader()
        others = [machine for machine in site.nodes if machine is not leader]
        term = leader.term()
        fault(leader)
        began = time.monotonic()
        winner, *_ = wait_for(lambda: [one for one in others if one.is_primary()], LONG, "a leader")
        result = time.monotonic() - began, winner.term() - term
    leader.repair()
    site.wait_ready()
    site.wait_caught_up()
    return result
