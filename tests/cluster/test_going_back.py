"""Going back restores exactly the state at the stop, from whatever has it, and never under the code that has failed."""

import re
import shutil
import sqlite3
from contextlib import closing

from harness import wait_for
from harness.backups import Target
from harness.deploys import (
    history,
    outcomes,
    phase,
    running,
    set_backup,
    slow_bucket,
    until_served,
)
from harness.exit_codes import DATA, RELEASE_FAILED, UNAVAILABLE
from harness.shop import Customer


def command(shop, *words):
    return shop.cluster.command(*words, "--dir", shop.cluster.directory, deadline=120).stdout


def test_each_of_two_targets_supplies_the_state_at_the_stop(shop, s3, relay, tmp_path):
    """The first target is the slow one, so the other has the state first, and has another time for it."""
    bucket, disk = slow_bucket(s3, relay, shop.name), Target.in_directory(tmp_path / "disk")
    set_backup(shop.cluster, bucket, disk)
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        done = shop.ask("update", *shop.version("bad", "broken"), check=False)
        assert done.returncode == UNAVAILABLE, done.stderr
        until_served(customer, "v1")
        assert shop.lost(customer) == set()
        shop.ask("update", *shop.version("v2"))
        until_served(customer, "v2")
    shop.ask("rollback", "--yes")
    assert {customer.acknowledged[number] for number in shop.lost(customer)} == {"v2"}
    shop.ask("rollback", "--yes")
    assert shop.lost(customer) == set()
    set_backup(shop.cluster)


def test_what_a_failed_release_has_written_is_kept_in_a_restore_point(shop, tmp_path):
    done = shop.add().ask("update", *shop.version("bad", "broken"), check=False)
    point = re.search(r"is kept in the restore point (\S+)", done.stdout + done.stderr)[1]
    command(shop, "restore", f"{shop.name}/shop.db", tmp_path / "failed.db", "--at", point)
    with closing(sqlite3.connect(tmp_path / "failed.db")) as database:
        assert database.execute("select * from starts").fetchall() == [("v1",), ("bad",)]


def test_a_copy_that_is_one_transaction_short_leaves_the_application_down(shop, cluster, tmp_path):
    set_backup(cluster)
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
    live = cluster.directory / "n1/mount" / shop.name / "shop.db"
    with closing(sqlite3.connect(live)) as database:
        with closing(sqlite3.connect(tmp_path / "short.db")) as short:
            database.backup(short)
        with database:
            database.execute("insert into orders values (1)")
    late = ["--node", "n1", *shop.version("bad", "fails", tmp_path / "now")]
    with running(cluster, shop.words("update", *late)):
        wait_for(lambda: phase(shop) == "trial", 60, "the trial")
        (copy,) = cluster.directory.glob(f"n1/apps/.undo/{shop.name}/*/shop.db")
        for part in copy.parent.glob("shop.db-*"):
            part.unlink()
        shutil.copy(tmp_path / "short.db", copy)
        (tmp_path / "now").touch()
        why = wait_for(lambda: history(shop)["operation"]["trouble"], 60, "the comparison")
    assert "differ from the saved state in shop.db" in why
    assert phase(shop) == "reverting" and 1 in shop.column("orders")
    assert shop.status()["state"] != "running"

    def is_ended_by_a_start():
        """A start is refused while a node is trying the way back again."""
        shop.ask("start", check=False)
        return phase(shop) is None

    wait_for(is_ended_by_a_start, 60, "the end of the update")


def test_a_turned_link_is_deployed_and_its_failed_code_does_not_run_again(shop, tmp_path):
    with Customer(shop.add(shop.link(tmp_path, "v1")).port) as customer:
        until_served(customer, "v1")
        shop.ask("update", *shop.link(tmp_path, "v2"))
        until_served(customer, "v2")

        done = shop.ask("rollback", "1", "--yes", check=False)
        assert done.returncode == DATA and "current/start has changed" in done.stderr, done
        assert outcomes(shop) == ["add passed", "update passed"]

        done = shop.ask("update", *shop.link(tmp_path, "bad", "broken"), check=False)
        assert done.returncode == RELEASE_FAILED and "stays down" in done.stderr, done
        assert shop.status()["is_halted"] and shop.status()["state"] != "running"
        assert shop.lost(customer) == set() and shop.column("starts") == {"v1", "v2"}

        shop.link(tmp_path, "v2")
        shop.ask("start")
        until_served(customer, "v2")
    assert shop.lost(customer) == set()


def test_a_restore_says_that_the_code_stays_and_is_undone_by_its_entry(shop):
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        command(shop, "backup", "keep", shop.name)
        shop.ask("update", *shop.version("v2"))
        until_served(customer, "v2")
    said = command(shop, "restore", shop.name, "--in-place", "--at", shop.name)
    assert f"app rollback {shop.name} 1" in said and shop.lost(customer)
    command(shop, "restore", shop.name, "--in-place", "--at", re.search(r"entry:\d+", said)[0])
    assert shop.lost(customer) == set()
