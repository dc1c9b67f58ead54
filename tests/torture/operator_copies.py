"""What happens to virtual machines: they go back to an earlier image, are cloned, and stay off for long."""

from contextlib import ExitStack
from random import Random

from operator_site import PATIENCE, OperatedSite
from operator_uploads import DB, Uploads

from harness import wait_for
from harness.images import (
    boot_clone,
    cut_power,
    restore_image,
    restore_witness_image,
    take_image,
    take_witness_image,
)
from harness.network import between


def restore_machine(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """It starts with its old data directory, while the others run."""
    machine = rng.choice(site.members)
    with uploads.arriving():
        image = take_image(uploads.current(machine))
    uploads.add()
    uploads.take_away(machine)
    restore_image(machine, image)
    machine.start(ready=False)
    # The others count on what it has acknowledged, until it has caught up again.
    uploads.current(machine)


def restore_after_power_cut(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The restored node boots first."""
    restored, intact = rng.sample(site.members, 2)
    image = take_image(uploads.current(restored))
    uploads.add()
    site.wait_until_it_may_go(restored)
    cut_power(restored, intact)
    restore_image(restored, image)
    restored.repair()
    uploads.check_refusal(restored)
    intact.repair()


def restore_witness(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The witness forgets a loan, and may remember one to the stale node, which returns without reaching the holder."""
    stale, holder = rng.sample(site.members, 2)
    site.wait_until_it_may_go(holder)
    image = take_witness_image(site.witness)
    if rng.random() < 0.5:
        uploads.take_away(holder)
        image = take_witness_image(site.witness)
        holder.start(ready=False)
    uploads.take_away(stale)
    site.network.cut(between([stale.name], [holder.name]))
    stale.start(ready=False)
    restore_witness_image(site.witness, image)
    uploads.check_refusal(stale)
    uploads.check_survivor(holder)
    site.network.heal()


def clone_machine(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """The clone reaches the witness and some members, but not its original, beside which it would exit."""
    original, *others = rng.sample(site.members, len(site.members))
    unreached = [original, *rng.sample(others, rng.randint(0, len(others)))]
    clone = site.spare()
    site.network.cut(between([clone.name], [machine.name for machine in unreached]))
    for machine in site.members:
        site.wait_until_it_may_go(machine)
    boot_clone(original, take_image(original), clone)
    uploads.check_refusal(clone)
    uploads.add()
    clone.fail()
    clone.reinstall()
    site.network.heal()
    uploads.take_away(original)
    original.start(ready=False)


def long_absence(site: OperatedSite, uploads: Uploads, rng: Random) -> None:
    """Meanwhile the log is purged, files come and go, and the others restart."""
    absent, *others = rng.sample(site.members, len(site.members))
    uploads.take_away(absent)
    with ExitStack() as settings:
        for machine in others:
            settings.enter_context(
                uploads.current(machine).changed(raft={"log_purge_bytes": "1MiB"})
            )
        others[0].sql(DB, "CREATE TABLE IF NOT EXISTS ballast(x)", timeout=PATIENCE)
        for _ in range(40):
            replace = "REPLACE INTO ballast(rowid, x) VALUES (1, randomblob(400000))"
            others[0].sql(DB, replace, timeout=PATIENCE)
    for machine in others:
        uploads.add()
        machine.stop()
        machine.start(ready=False)
    uploads.remove_old()
    absent.start(ready=False)
    wait_for(absent.serves, PATIENCE, f"the return of {absent}")
    uploads.take_away(others[0])
    others[0].start(ready=False)
