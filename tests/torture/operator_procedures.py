"""The procedures of docs/operate and docs/install/witness.md. The operator waits only for what those pages say.

A machine fails only when `member can-stop` says that the cluster can do without it, so nothing may ever be lost, and
the others have to go on. There is a backup only for the restores, because it would hide blocks that the nodes have lost.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

import operator_copies as copies
from operator_site import PATIENCE, OperatedSite
from operator_uploads import DB, Uploads

from harness import run, wait_for
from harness.backups import Target, backing_up, moment
from harness.exit_codes import NO_INPUT
from harness.machine import Machine
from harness.witness import witness_of


def wipe_in_turn(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    with uploads.arriving():
        for machine in rng.sample(site.members, len(site.members)):
            uploads.take_away(machine, Machine.stop)
            machine.wipe()
            machine.start(ready=False)


def replace_working(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    old = rng.choice(site.members)
    with uploads.arriving():
        site.add(site.spare())
        site.wait_until_it_may_go(old)
        site.remove(old)
        site.wait_for_the_list()
        old.stop()
        old.reinstall()


def replace_dead(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The new machine has the name and the address of the dead one."""
    dead = rng.choice(site.members)
    with uploads.arriving():
        uploads.take_away(dead)
        dead.reinstall()
        site.remove(dead)
        site.wait_for_the_list()
        site.add(dead)
        site.wait_for_the_list()


def replace_beside_full_disk(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The removal of the dead machine waits, until a new one has joined."""
    (dead, full), new = rng.sample(site.members, 2), site.spare()
    site.wait_until_it_may_go(dead)
    full.disk.fill()
    uploads.add()
    dead.fail()
    dead.reinstall()
    site.remove(dead)
    site.add(new)
    site.wait_for_the_list()
    uploads.add()
    full.disk.free()


def recover(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The survivor has the whole log, but lacks blocks. The lost machines come back later, with their disks."""
    survivor, *lost = rng.sample(site.members, 3)
    site.wait_until_it_may_go(survivor)
    uploads.current(survivor).disk.fill()
    uploads.add()
    uploads.current(survivor)
    for machine in lost:
        machine.fail()
    survivor.stop()
    survivor.disk.free()
    recovered = survivor.answer("recover", "--i-accept-data-loss")
    assert recovered["blocks"]["state"] == "counted", recovered
    site.members = [survivor.start(ready=False)]
    for machine in lost:
        site.add(machine)
    site.wait_for_the_list()
    for machine in lost:
        site.wait_until_it_may_go(machine)
    drop_diverged(uploads, lost)


def drop_diverged(uploads: Uploads, machines: list[Machine]) -> None:
    for machine in map(uploads.current, machines):
        for kept in machine.answer("diverged", "list"):
            machine.ask_cli("diverged", "drop", kept["id"])


def fail_in_turn(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """Each machine misses uploads, and is then the only one."""
    for machine in rng.sample(site.members, 2):
        uploads.take_away(machine)
        uploads.add()
        machine.start(ready=False)


def stop_beside_half_fault(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The witness cannot write, or the survivor has no room. A yes of `can-stop` has to be true all the same."""
    machine, survivor = rng.sample(site.members, 2)
    site.wait_until_it_may_go(machine)
    with ExitStack() as fault:
        if rng.random() < 0.5:
            fault.enter_context(site.witness.unable_to_write())
        else:
            uploads.current(survivor).disk.fill(free_share=0.02)
            fault.callback(survivor.disk.free)
        if machine.ask_cli("member", "can-stop", machine.name, check=False).returncode == 0:
            machine.fail()
            uploads.check_survivor(survivor)
            machine.start(ready=False)


def replace_witness_during_outage(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    absent, holder = rng.sample(site.members, 2)
    uploads.take_away(absent)
    site.add_new_witness()
    holder.fail()
    holder.start(ready=False)
    uploads.add()
    absent.start(ready=False)


def replace_witness(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    with uploads.arriving():
        site.witness.stop()
        site.ask("member", "remove-witness", good=(0, NO_INPUT))
        site.add_new_witness()


def recover_without_holder(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The holder of the witness's vote fails before it has stored anything alone, and joins again later."""
    survivor, holder = rng.sample(site.members, 2)
    for machine in site.members:
        site.wait_until_it_may_go(machine)
    uploads.current(survivor).fail()
    wait_for(lambda: witness_of(holder).get("holder") == holder.name, PATIENCE, "the loan")
    holder.fail()
    survivor.ask_cli("recover", "--i-accept-data-loss")
    site.members = [survivor.start(ready=False)]
    site.add(holder)
    site.wait_for_the_list()
    site.ask("member", "add-witness", site.witness.address, "--token", site.witness.token)
    drop_diverged(uploads, [holder])


@contextmanager
def backed_up(site: OperatedSite, uploads: Uploads) -> Iterator[Target]:
    target = Target.in_directory(Path(tempfile.mkdtemp(prefix="backup-", dir=site.directory)))
    with backing_up([uploads.current(one) for one in site.members], target):
        site.ask("backup", "now")
        yield target


def restore_in_place(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """Somebody deletes the rows, removes a file and cuts another one short."""
    machine = rng.choice(site.members)
    with backed_up(site, uploads):
        before, (oldest, *_, newest) = moment(), uploads.files
        machine.sql(DB, "DELETE FROM uploads", timeout=PATIENCE)
        run("rm", machine.mount / "app" / oldest)
        run("truncate", "--size=1000", machine.mount / "app" / newest)
        site.ask("restore", "app", "--in-place", "--at", before)
        uploads.check(machine)


def restore_all_machines(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    with backed_up(site, uploads) as target:
        for machine in site.members:
            machine.fail()
            machine.reinstall()
    site.found("--restore", target.url)


Procedure = Callable[[OperatedSite, Uploads, Random], None]


def by_name(*procedures: Procedure) -> dict[str, Procedure]:
    return {procedure.__name__.replace("_", "-"): procedure for procedure in procedures}


COMMON = (
    wipe_in_turn, replace_working, replace_dead, restore_in_place, restore_all_machines,
    copies.restore_machine, copies.clone_machine, copies.long_absence,
)  # fmt: skip
WITH_THREE_NODES = by_name(*COMMON, replace_beside_full_disk, recover)
WITH_WITNESS = by_name(
    *COMMON, fail_in_turn, stop_beside_half_fault, replace_witness, replace_witness_during_outage,
    recover_without_holder, copies.restore_after_power_cut, copies.restore_witness,
)  # fmt: skip
PROCEDURES = WITH_THREE_NODES | WITH_WITNESS
