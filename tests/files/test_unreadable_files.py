"""Beside full nodes, one file has a block that nobody provides, which must not hold up the rest. test_witness.py has
the case of two nodes."""

import os
import shutil
import signal

import pytest

from harness import LONG, Machine, run, taken_down, wait_for
from harness.backups import Target, back_up, configure
from harness.tiers import slow


def upload(machine, name):
    source = machine.directory.parent / name
    source.write_bytes(os.urandom(1 << 20))
    run("cp", source, machine.mount / name)
    return source.read_bytes()


def blocks_of(machine):
    return list(machine.data.glob("blocks/*/0*"))


def status(machine):
    """Each problem is on one line with its next step."""
    return machine.ask_cli("status", check=False).stdout.replace("\n    next: ", "; ")


@pytest.mark.parametrize("count", [3, slow(5)])
def test_the_backup_and_a_replacement_go_on_although_a_block_may_be_in_a_broken_target(
    tmp_path, count
):
    machines = [Machine(tmp_path, f"n{number}") for number in range(1, count + 2)]
    *survivors, dead, new = machines
    first = survivors[0]
    sound, broken = (Target.in_directory(tmp_path / name) for name in ("sound", "broken"))
    with taken_down(machines):
        first.init().start()
        for machine in (*survivors[1:], dead):
            machine.become_member(first)
        upload(first, "video")
        wait_for(lambda: all(blocks_of(one) for one in survivors), LONG, "all copies")
        dead.stop(signal.SIGKILL)
        for machine in survivors:
            machine.stop()
        for machine in survivors:
            shutil.rmtree(machine.data / "blocks")
        for machine in survivors:
            machine.start(ready=False)
        for machine in survivors:
            wait_for(machine.serves, 2 * LONG, f"{machine.name} to serve")
        wait_for(lambda: "are lost: video; replace or remove" in status(first), LONG, "the name")

        configure(survivors, targets=[sound.settings, broken.settings], drill_interval="0s")
        broken.directory.rename(tmp_path / "away")
        wait_for(lambda: "a backup that does: video;" in status(first), LONG, "the doubt")
        invoice = upload(first, "invoice")

        def is_backed_up():
            """A backup between the upload's open and its close has an empty file."""
            restored = tmp_path / "restored"
            restored.unlink(missing_ok=True)
            done = sound.command("restore", "invoice", restored, check=False)
            return done.returncode == 0 and restored.read_bytes() == invoice

        wait_for(is_backed_up, LONG, "the other file in the backup")

        first.ask_cli("member", "remove", dead.name)
        wait_for(lambda: dead.name not in first.members(), LONG, "the removal")
        new.become_member(first)

        configure([*survivors, new], targets=[sound.settings])
        (first.mount / "video").unlink()
        wait_for(lambda: "video" not in status(first), 2 * LONG, "the end of the report")
        wait_for(lambda: back_up(first, check=False).returncode == 0, 2 * LONG, "a whole backup")
