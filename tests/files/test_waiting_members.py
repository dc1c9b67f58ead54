"""Changes of the members, and a recovery, while the disk of n2 has no room for large files."""

import json
import os
import signal

import pytest

from harness import LONG, PROGRAM, Machine, run, taken_down, token, wait_for
from harness.exit_codes import TRY_AGAIN, UNAVAILABLE
from harness.small_disk import SmallDisk

MIB = 1 << 20


@pytest.fixture
def machines(tmp_path):
    """n1 runs alone, and has a large file."""
    with taken_down([Machine(tmp_path, f"n{number}", PROGRAM) for number in range(1, 5)]) as made:
        disk = SmallDisk(made[1].directory / "disk")
        disk.fill()
        made[1].data = disk.data
        upload(made[0].init().start(), "first")
        yield made


def upload(machine, name):
    source = machine.directory.parent / name
    source.write_bytes(os.urandom(MIB))
    run("cp", source, machine.mount / name)


def join(machine, member):
    machine.join(token(member), member, check=True)
    machine.start()


def change(asked, verb, name):
    def is_answered():
        done = asked.ask_cli("member", verb, name, check=False)
        assert done.returncode in (0, TRY_AGAIN, UNAVAILABLE), done.stderr
        return done.returncode == 0

    wait_for(is_answered, LONG, f"an answer to {verb}")


def wait_for_voters(asked, *names):
    def are_members():
        roles = asked.members()
        return set(roles) == set(names) and "learner" not in roles.values()

    wait_for(are_members, 60, f"the voters {names}")


def waiting(asked):
    members = asked.by_socket("/members")[1]
    return {one["name"]: one["waiting"]["change"] for one in members if one["waiting"]}


def wait_for_reason(asked, what):
    line = f"the {what} waits: a quorum of the new voters needs all large files, but n2 lacks some"
    wait_for(lambda: line in asked.ask_cli("status", check=False).stdout, LONG, line)


@pytest.fixture
def three_voters(machines):
    n1, n2, n3, _ = machines
    n3.become_member(n1)
    join(n2, n1)
    wait_for_voters(n1, "n1", "n2", "n3")
    return machines


def test_a_promotion_that_waits_stops_neither_writes_nor_another_promotion(machines):
    """A promotion waits until a quorum of the new voters has every block. Writes go on meanwhile, and it can be
    cancelled."""
    n1, n2, n3, _ = machines
    join(n2, n1)
    change(n1, "promote", "n2")
    upload(n1, "second")
    for asked in (n1, n2):
        wait_for_reason(asked, "promotion of n2")
    listed = n1.ask_cli("member", "list")
    assert "member demote n2 cancels it" in listed.stderr and "waits" not in listed.stdout

    change(n1, "demote", "n2")
    wait_for(lambda: not waiting(n1), LONG, "the cancellation")
    change(n1, "promote", "n2")
    assert waiting(n1) == {"n2": "promotion"}
    join(n3, n1)
    wait_for_voters(n1, "n1", "n2", "n3")


def test_a_removal_that_waits_can_be_cancelled_or_finished_by_a_new_node(three_voters):
    """A removal waits while the remaining voters lack blocks, until it is cancelled or a new node has them."""
    n1, n2, n3, n4 = three_voters
    change(n1, "remove", "n3")
    # It has one of the two copies, so it has to remain a full member, also when it connects again.
    n3.stop()
    upload(n3.start(), "second")
    wait_for_reason(n2, "removal of n3")
    change(n1, "promote", "n3")
    wait_for(lambda: not waiting(n1), LONG, "the cancellation")

    n3.stop(signal.SIGKILL)
    change(n1, "remove", "n3")
    assert "its removal still waits" in n3.join(token(n1), n1, replace=True).stderr
    join(n4, n1)
    wait_for_voters(n1, "n1", "n2", "n4")
    upload(n1, "third")
    for name in ("first", "second"):
        run("cmp", n4.directory.parent / name, n4.mount / name)


def test_recover_and_diverged_list_count_blocks(machines):
    n1, n2, *_ = machines
    n2.join(token(n1, "--learner"), n1, check=True)
    n1.stop()
    upload(n1.start(), "second")
    n2.start().barrier()
    n1.stop(signal.SIGKILL)
    n2.stop()
    for machine, missing in ((n1, 0), (n2, 2 * MIB)):
        blocks = json.loads(machine.ask_cli("recover", "--json", check=False).stdout)["blocks"]
        assert (blocks.get("bytes"), blocks.get("missing_bytes")) == (2 * MIB, missing), blocks
    recovered = n2.ask_cli("recover", "--i-accept-data-loss")
    assert "It lacks 2.0 MiB of 2.0 MiB in large files" in recovered.stdout

    n2.start()
    wait_for(lambda: not waiting(n2), LONG, "the former learner to stay a voter")
    n1.join(token(n2), n2, check=True, replace=True)
    assert "2.0 MiB in blocks of large files" in n1.start().ask_cli("diverged", "list").stdout
