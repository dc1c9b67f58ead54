"""What the nodes say about the cluster's safety, and about stopping a member."""

import json
import os
import shutil
import signal

import pytest

from harness import LONG, PROGRAM, Machine, run, taken_down, wait_for
from harness.backups import Target, backing_up
from harness.exit_codes import NO_INPUT, TRY_AGAIN, UNAVAILABLE
from harness.small_disk import SmallDisk

MIB = 1 << 20


@pytest.fixture
def machines(tmp_path):
    with taken_down([Machine(tmp_path, f"n{number}", PROGRAM) for number in range(1, 4)]) as made:
        n1, n2, n3 = made
        n1.init().start()
        assert can_stop(n1, "n1", "--wait").returncode == UNAVAILABLE
        n2.become_member(n1)
        n3.become_member(n1)
        yield made


def can_stop(asked, *words):
    return asked.ask_cli("member", "can-stop", *words, check=False)


def upload(machine, name):
    (source := machine.directory / name).write_bytes(os.urandom(MIB))
    run("cp", source, machine.mount / name)


def leave_no_room_for_blocks(machine):
    """Its blocks are on a full disk of their own. A full data directory would prevent the stop of any other node."""
    machine.disk.data.mkdir(exist_ok=True)
    machine.data.mkdir(0o700, exist_ok=True)
    (machine.data / "blocks").symlink_to(machine.disk.data)
    machine.disk.fill()


def wait_for_safety(asked, level, *areas):
    def is_reported():
        safety = asked.by_socket("/cluster")[1]["safety"]
        return (safety["level"], {one["area"] for one in safety["problems"]}) == (level, {*areas})

    wait_for(is_reported, LONG, f"{level} {areas} on {asked}")


def test_safety_follows_the_backup_and_the_members(machines, tmp_path):
    n1, n2, n3 = machines
    upload(n1, "file")
    wait_for_safety(n2, "at_risk", "backup")
    assert "there is no backup" in n2.ask_cli("status").stdout
    assert can_stop(n2, "n/4", "--wait").returncode == NO_INPUT
    with backing_up(machines, Target.in_directory(tmp_path / "backup")):
        for machine in machines:
            wait_for_safety(machine, "safe")
        wait_for(lambda: "safety: safe" in n2.ask_cli("status").stdout, LONG, "the text")
        wait_for(lambda: "litefs_py_safe 1" in n2.by_socket("/metrics")[1], LONG, "the metric")
    n3.stop(signal.SIGKILL)
    assert can_stop(n1, "n2").returncode == TRY_AGAIN
    assert can_stop(n1, "n3", "--wipe", "--wait").returncode == 0
    wait_for_safety(n1, "at_risk", "quorum", "files", "backup")
    assert "litefs_py_safe 0" in n1.by_socket("/metrics")[1]
    n2.stop()
    wait_for_safety(n1, "failing", "quorum", "files", "backup")


def test_no_machine_may_be_wiped_while_another_lacks_blocks(machines):
    """`can-stop --wipe` asks all members for their blocks anew, and refuses while another one lacks some."""
    n1, _, n3 = machines
    assert can_stop(n1, "n2", "--wipe", "--wait").returncode == 0
    n3.disk = SmallDisk(n3.directory / "disk")
    leave_no_room_for_blocks(n3)
    upload(n1, "first")
    # No periodic report has told of this file yet.
    assert can_stop(n1, "n2", "--wipe").returncode == TRY_AGAIN
    assert can_stop(n1, "n2", "--wait").returncode == 0

    assert can_stop(n1, "n3", "--wipe", "--wait").returncode == 0
    n3.stop()
    shutil.rmtree(n3.data)
    leave_no_room_for_blocks(n3)
    n3.start()
    assert n1.by_socket("/cluster")[1]["blocks"]["missing_bytes_by_member"]["n3"] == MIB
    upload(n1, "second")

    def names_what_is_missing():
        answer = json.loads(can_stop(n1, "n2", "--wipe", "--json").stdout)
        assert not answer["can_stop"]
        return answer["reasons"] == ["n3 lacks 2.0 MiB of 2.0 MiB in large files"]

    wait_for(names_what_is_missing, LONG, "the reason")
    n3.disk.free()
    assert can_stop(n1, "n2", "--wipe", "--wait").returncode == 0
    assert sum(path.is_file() for path in n3.disk.data.rglob("*")) == 2
