"""The faults that half_faults.py injects. Each is a context manager, and `repair` ends what is left of it."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial

from harness import LONG, run
from harness.machine import Machine
from harness.network import set_link
from harness.site import NAMES, Site
from harness.slow_links import distance, slow_router
from harness.stuck_mount import stuck_mount

# A fault that should change nothing lasts for two default leases.
HARMLESS_SECONDS = 8
# The nodes get this long to measure a new distance.
MEASURING_SECONDS = 2


@dataclass
class Roles:
    site: Site
    # The application's machine.
    holder: Machine
    other: Machine
    # The name of the last machine, which runs a node or the witness.
    third: str
    # The client uses this machine's guard.
    entry: Machine

    def repair(self) -> None:
        self.site.repair_disks()
        for machine in self.site.nodes:
            machine.repair()
            set_link(f"front-{machine.name}", "up")


@dataclass
class Kind:
    inject: Callable[[Roles], AbstractContextManager[None]]
    # What `litefs-py status` has to say of the application's machine. Without a cause, the application has to stay.
    cause: str = ""
    # The client uses the floating address instead of a sound machine's own.
    is_floating: bool = False
    # It runs before the client begins to count.
    prepare: Callable[[Roles], None] = lambda _: None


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


@contextmanager
def lost_client_link(roles: Roles) -> Iterator[None]:
    set_link(f"front-{roles.holder.name}", "down")
    yield


@contextmanager
def loss_beside_distant_node(round_trip_ms: int, roles: Roles) -> Iterator[None]:
    far = roles.third if roles.site.witness else roles.other.name
    with distance(roles.site.network, far, round_trip_ms):
        time.sleep(MEASURING_SECONDS)
        roles.holder.unplug()
        yield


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
def other_disk_full(roles: Roles) -> Iterator[None]:
    roles.site.disks[roles.other].fill(free_mib=20)
    time.sleep(HARMLESS_SECONDS)
    yield


@contextmanager
def all_disks_slow(roles: Roles) -> Iterator[None]:
    for disk in roles.site.disks.values():
        disk.set_sync_seconds(1.5)
    time.sleep(HARMLESS_SECONDS)
    yield


@contextmanager
def other_node_lost(is_holder_far: bool, round_trip_ms: int, roles: Roles) -> Iterator[None]:
    far = roles.holder.name if is_holder_far else roles.third
    with distance(roles.site.network, far, round_trip_ms):
        time.sleep(MEASURING_SECONDS)
        roles.other.unplug()
        time.sleep(HARMLESS_SECONDS)
        yield


@contextmanager
def witness_lost(roles: Roles) -> Iterator[None]:
    set_link(roles.third, "nomaster")
    time.sleep(HARMLESS_SECONDS)
    yield
    set_link(roles.third, "master br0")


@contextmanager
def copy_through_router(roles: Roles) -> Iterator[None]:
    source, copy = roles.site.directory / "video", roles.holder.mount / "video"
    source.write_bytes(os.urandom(40 << 20))
    with slow_router(roles.site.network, NAMES, mbit=20, queue_ms=300):
        run("cp", source, copy, deadline=4 * LONG)
    run("rm", copy)
    yield


def make_large_database(roles: Roles) -> None:
    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 120)"
    fill = f"CREATE TABLE IF NOT EXISTS t AS {rows} SELECT randomblob(1e6) FROM n"
    roles.other.sql("large.db", "PRAGMA journal_mode = wal", fill, deadline=4 * LONG)
    roles.site.settle("large.db", 4 * LONG)


@contextmanager
def vacuum_through_router(roles: Roles) -> Iterator[None]:
    with slow_router(roles.site.network, NAMES, mbit=100, queue_ms=100):
        roles.other.sql("large.db", "VACUUM", deadline=4 * LONG)
    yield


SLOW = "or more for a sync"
GONE = "it cannot be reached"
KINDS = {
    "hung disk": Kind(hung_disk, SLOW),
    "slow disk": Kind(slow_disk, SLOW),
    "full disk": Kind(full_disk, "its disk has less than"),
    "stuck mount": Kind(lambda roles: stuck_mount(roles.holder.daemon_pid()), "does not answer"),
    "lost client link": Kind(lost_client_link, "has no carrier", is_floating=True),
    "loss, third node 70 ms away": Kind(partial(loss_beside_distant_node, 70), GONE),
    "loss, third node 200 ms away": Kind(partial(loss_beside_distant_node, 200), GONE),
    "stall of 3 s": Kind(short_stall),
    "another disk hangs": Kind(other_disk_hangs),
    "another disk is full": Kind(other_disk_full),
    "all disks are slow": Kind(all_disks_slow),
    "another node is lost, third node 200 ms away": Kind(partial(other_node_lost, False, 200)),
    "another node is lost, application 300 ms away": Kind(partial(other_node_lost, True, 300)),
    "copy through a slow router": Kind(copy_through_router),
    "VACUUM through a slow router": Kind(vacuum_through_router, prepare=make_large_database),
}
KINDS_WITH_WITNESS = KINDS | {"witness is lost": Kind(witness_lost)}
