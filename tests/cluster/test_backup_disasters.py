"""Backups of clusters that are lost, rolled back, recovered from one node, or have a wrong clock."""

import json
import os
import shutil
import signal
import time

import pytest
from test_clocks import library, moved  # noqa: F401

from harness import PROGRAM, ROOT, Machine, run, taken_down, wait_for
from harness.backups import ROWS, TABLE, Target, back_up, configure, moment, refusal, rows

DB = "app.db"
COUNT = "SELECT count(*) FROM t"


@pytest.fixture
def machines(tmp_path):
    with taken_down([Machine(tmp_path, f"n{number}", PROGRAM) for number in (1, 2, 3)]) as made:
        yield made


@pytest.fixture
def target(tmp_path):
    return Target.in_directory(tmp_path / "backup")


def send_to(target, *nodes):
    configure(nodes, targets=[target.settings], drill_interval="0s")


@pytest.fixture
def first(machines, target):
    """A cluster of one node, with 40 rows in its backup."""
    node = machines[0].init().start()
    node.sql(DB, "PRAGMA journal_mode = wal", TABLE, ROWS)
    send_to(target, node)
    back_up(node)

    def is_at_rest():
        """the note of the day in the catalog, and the head at the newest moment, which follow a round later"""
        catalog = target.directory / ".catalog"
        summary = json.loads(max(catalog.glob("0*")).read_text())["summary"]
        newest = max(catalog.glob("moments/*/0*")).name
        return summary["midnight_ms"] and newest in (catalog / "head").read_text()

    wait_for(is_at_rest, 30)
    return node


def restored_rows(target, *options):
    file = target.directory.with_name("restored.db")
    target.restore(DB, file, *options)
    return rows(file)


def test_a_new_cluster_is_restored_from_the_backup_alone(machines, first, target, tmp_path):
    _, new, joiner = machines
    first.sql("small.db", "PRAGMA page_size = 512", TABLE, ROWS)
    first.sql(DB, ROWS)
    position = first.position(DB)
    back_up(first)
    first.stop(signal.SIGKILL)
    init = ["init", "--cluster", "new", *new.place(), "--restore"]
    assert "has no backup" in refusal(new.cli(*init, Target.in_directory(tmp_path / "empty").url))
    assert not list(new.directory.iterdir())
    before = target.files()
    new.cli(*init, target.url, check=True)
    new.configure().start()
    assert new.position(DB) == position and target.files() == before
    joiner.become_member(new)
    assert joiner.sql("small.db", COUNT) == [[40]]
    joiner.sql(DB, ROWS)
    send_to(target, new, joiner)
    back_up(joiner)
    assert restored_rows(target) == 120
    assert restored_rows(target, "--position", position) == 80


def test_a_restored_cluster_does_not_miss_the_blocks_of_removed_files(machines, first, target):
    """The tree keeps their rows for two minutes, but a restore does not download them."""
    new = machines[1]
    run("dd", "if=/dev/urandom", f"of={first.mount}/replaced", "bs=1M", "count=1")
    run("dd", "if=/dev/urandom", f"of={first.mount}/replaced", "bs=1M", "count=2")
    back_up(first)
    first.stop()
    new.cli("init", "--cluster", "new", *new.place(), "--restore", target.url, check=True)
    new.configure().start()

    def blocks():
        return new.by_socket("/cluster")[1]["blocks"]

    wait_for(lambda: blocks()["bytes"] and not blocks()["missing_bytes"], 10, "no missing blocks")
    assert (blocks()["bytes"], blocks()["lost_bytes"]) == (3 << 20, 0)
    send_to(Target.in_directory(target.directory.with_name("another")), new)
    back_up(new)
    assert "is lost" not in new.log()


@pytest.mark.parametrize("sign", ["still runs", "has written to it since"])
def test_a_copy_for_tests_leaves_the_backup_of_the_original_alone(machines, first, target, sign):
    copy = machines[1]
    copy.cli("init", "--cluster", "test", *copy.place(), "--restore", target.url, check=True)
    copy.configure().start()
    if sign != "still runs":
        first.sql(DB, ROWS)
        back_up(first)
        first.stop()
    before = target.files()
    copy.sql(DB, "DELETE FROM t")
    send_to(target, copy)
    why = refusal(back_up(copy, check=False))
    assert sign in why and "--take-over" in why and target.files() == before
    back_up(copy, "--take-over")
    assert restored_rows(target) == 0


def test_another_cluster_of_the_same_name_cannot_overwrite_the_backup(machines, first, target):
    """Only the cluster that owns the backup writes to it. Another one can restore from it, and writes only after
    `--take-over`, which locks the first one out."""
    other, before = machines[1].init().start(), target.files()
    send_to(target, other)
    assert "another cluster" in refusal(back_up(other, check=False))
    other.ask_cli("restore", "--all")
    assert other.sql(DB, ROWS, COUNT) == [[80]]
    assert target.files() == before
    back_up(other, "--take-over")
    first.sql(DB, "DELETE FROM t")
    assert "another cluster" in refusal(back_up(first, check=False))
    assert restored_rows(target) == 80


def test_a_node_with_an_outdated_disk_cannot_overwrite_the_backup(first, target, tmp_path):
    """A node refuses to write to a backup that is ahead of it, until the operator runs `recover`."""
    first.process.send_signal(signal.SIGSTOP)
    os.waitpid(first.pid, os.WUNTRACED)
    shutil.copytree(first.data, tmp_path / "then")
    first.process.send_signal(signal.SIGCONT)
    first.sql(DB, ROWS, ROWS)
    back_up(first)
    first.stop()
    shutil.rmtree(first.data)
    (tmp_path / "then").rename(first.data)
    before, at = target.files(), moment()
    assert "transactions that this cluster lacks" in refusal(back_up(first.start(), check=False))
    assert target.files() == before
    first.stop()
    first.ask_cli("recover", "--i-accept-data-loss")
    back_up(first.start())
    assert (restored_rows(target), restored_rows(target, "--at", at)) == (40, 120)


def test_a_leader_with_a_wrong_clock_does_not_harm_the_backup(machines, first, target, library):  # noqa: F811
    """The backup's times come from the clocks of a majority, so a leader that is a month ahead expires nothing."""
    _, second, third = machines
    at = moment()
    second.become_member(first)
    third.become_member(first)
    send_to(target, second, third)
    third.stop()
    third.environment = moved(library, 30 * 86_400)
    third.start()
    switchover = ["switchover", "--to", "n3"]
    wait_for(lambda: third.ask_cli(*switchover, check=False) and third.is_primary(), 30, "n3")
    third.sql(DB, ROWS)
    back_up(third)
    assert abs(target.lines(DB)[-1]["from_ms"] / 1000 - time.time()) < 60
    assert (restored_rows(target), restored_rows(target, "--at", at)) == (80, 40)
    first.stop()
    wait_for(lambda: "set the clocks" in refusal(back_up(third, check=False)), 30, "the reason")


@pytest.mark.parametrize("kind", ["plain", "encrypted"])
def test_a_backup_of_format_1_is_restored(tmp_path, kind):
    fixture = ROOT / "tests" / "fixtures" / "backup-v1"
    key = {"key_file": fixture / "key"} if kind == "encrypted" else {}
    for options, count in (([], 3), (["--position", "3"], 1)):
        Target(f"file://{fixture / kind}", **key).restore(DB, tmp_path / DB, *options)
        assert rows(tmp_path / DB) == count
