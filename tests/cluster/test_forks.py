"""A quorum is restored from older images, and goes on without the node that has the later rows. That node has to halt.

src/raft/tests/forks.rs has the schedules of the single rules.
"""

import json
import sqlite3
from contextlib import closing, contextmanager

from harness import LONG, token, wait_for
from harness.exit_codes import CONFIG
from harness.images import (
    cut_power,
    restore_image,
    restore_witness_image,
    take_image,
    take_witness_image,
)
from harness.site import Site
from harness.witness import wait_until_vote_is_free

DB = "app.db"
ROWS = "SELECT x FROM t"


@contextmanager
def halted_node(directory, witness):
    """Yields a node that has halted with the rows 1 to 5, and the running nodes, which have the row 6."""
    site = Site(directory, witness=witness)
    try:
        intact, *restored = site.start().nodes
        intact.sql(DB, "CREATE TABLE t(x)")
        site.wait_caught_up()
        # The witness comes first. While a machine is paused for its image, the other one may borrow the vote.
        if witness:
            wait_until_vote_is_free(site.nodes)
            witness_image = take_witness_image(site.witness)
        images = {machine: take_image(machine) for machine in restored}
        intact.sql(DB, *(f"INSERT INTO t VALUES ({value})" for value in range(1, 6)))
        cut_power(*restored)
        term = intact.term()
        cut_power(intact)
        if witness:
            restore_witness_image(site.witness, witness_image)
        for machine, image in images.items():
            restore_image(machine, image)
        # With the higher term, the intact node would lead, and the others would halt.
        while True:
            for machine in restored:
                machine.repair()
            wait_for(lambda: all(one.serves() for one in restored), LONG, "the restored nodes")
            if restored[0].term() > term:
                break
            cut_power(*restored)
        restored[0].sql(DB, "INSERT INTO t VALUES (6)")

        intact.repair()
        assert intact.ends(LONG) == CONFIG
        assert "n1 has halted, because it has committed entries" in intact.log()
        yield intact, restored
    finally:
        site.clear()


def join_again(machine, member):
    machine.join(token(member), member, check=True, replace=True)
    machine.start().barrier()


def rows_set_aside(machine):
    (aside,) = json.loads(machine.ask_cli("diverged", "list", "--json").stdout)
    path = machine.directory / "aside.db"
    machine.ask_cli("diverged", "export", aside["id"], path, "--database", DB)
    with closing(sqlite3.connect(path)) as connection:
        return [value for (value,) in connection.execute(ROWS)]


def test_the_operator_continues_with_the_data_of_the_halted_node(tmp_path):
    with halted_node(tmp_path, witness=True) as (halted, (restored,)):
        restored.stop()
        halted.cli("recover", "--config", halted.config, "--i-accept-data-loss", check=True)
        halted.start()
        assert restored.start(ready=False).ends(LONG) == CONFIG
        join_again(restored, halted)
        assert restored.sql(DB, ROWS) == halted.sql(DB, ROWS) == [[1], [2], [3], [4], [5]]
        assert rows_set_aside(restored) == [6]


def test_the_operator_continues_with_the_data_of_the_leader(tmp_path):
    with halted_node(tmp_path, witness=False) as (halted, (member, _)):
        assert halted.start(ready=False).ends(LONG) == CONFIG

        def differences():
            return [one["halted"] for one in member.ask("/cluster")[1]["data_differences"]]

        wait_for(lambda: differences() == ["n1"], LONG, "the report of the halt")
        assert "safety: failing" in member.ask_cli("status", check=False).stdout
        refused = member.ask_cli("member", "can-stop", "n1", "--wipe", check=False)
        assert refused.returncode and "n1 has halted" in refused.stdout + refused.stderr

        member.ask_cli("member", "remove", "n1")
        wait_for(lambda: "n1" not in member.members(), LONG, "the removal")
        join_again(halted, member)
        assert halted.sql(DB, ROWS) == [[6]]
        assert rows_set_aside(halted) == [1, 2, 3, 4, 5]
        wait_for(lambda: differences() == [], LONG, "the end of the report")


def test_a_node_that_keeps_a_restored_quorum_from_electing_names_the_way_out(tmp_path):
    """A node helps to elect no candidate that lacks a commit which it has heard of. n3 hears of a commit that it cannot
    fetch, and the only other machine that returns lacks it too."""
    site = Site(tmp_path)
    try:
        leader, restored, lagging = site.start().nodes
        leader.sql(DB, "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
        site.wait_caught_up()
        image = take_image(restored)
        staged = lagging.data / "staged"
        staged.rmdir()
        staged.touch()
        leader.sql(DB, "INSERT INTO t VALUES (randomblob(5000000))")

        def reasons():
            return "; ".join(lagging.ask("/cluster")[1]["not_ready"])

        wait_for(lambda: "behind its leader" in reasons(), LONG, "the lag")
        assert "restart this one" not in reasons()
        cut_power(leader, restored)
        restore_image(restored, image)
        restored.repair()
        wait_for(lambda: "restart this one if they are lost" in reasons(), LONG, "the advice")

        lagging.stop()
        staged.unlink()
        lagging.start()
        lagging.sql(DB, "INSERT INTO t VALUES (2)")
        assert lagging.sql(DB, ROWS) == [[1], [2]]
    finally:
        site.clear()
