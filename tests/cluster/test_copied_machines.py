"""Machines that were restored from an image, or cloned (docs/operate/failures.md).

src/raft/tests/witness_copies.rs and src/witness/tests/copies.rs have the schedules of the single rules.
"""

from contextlib import contextmanager

import pytest

from harness import LONG, PROGRAM, wait_for
from harness.images import (
    boot_clone,
    cut_power,
    refuses_write,
    restore_image,
    take_image,
)
from harness.machine import Machine
from harness.network import between
from harness.site import Site
from harness.witness import wait_until_vote_is_free, witness_of

DB = "app.db"
FULL_NODES = [3, pytest.param(5, marks=pytest.mark.slow)]


@contextmanager
def site_and_clone(directory, witness=False, machines=3):
    """Yields a site with a table, and a machine for a clone."""
    site = Site(directory, witness=witness, names=[f"n{number + 1}" for number in range(machines)])
    clone = Machine(directory, "client", PROGRAM, site.network, is_supervised=True)
    try:
        site.start().nodes[0].sql(DB, "CREATE TABLE t(x)")
        site.wait_caught_up()
        yield site, clone
    finally:
        if clone.is_alive():
            clone.power_off()
        site.clear()


def insert(value):
    return f"INSERT INTO t VALUES ('{value}')"


def rows(machine):
    machine.barrier()
    return [value for (value,) in machine.sql(DB, "SELECT x FROM t")]


def wait_for_problem(machine, text):
    wait_for(lambda: text in (witness_of(machine).get("problem") or ""), LONG, repr(text))


def wait_until_it_may_go(machine):
    machine.ask_cli("member", "can-stop", machine.name, "--wait")


def test_a_restored_node_that_boots_first_does_not_lead(tmp_path):
    """no-lost-ack: a node that was restored from an old image gets no vote from the witness, and waits for its
    partner."""
    with site_and_clone(tmp_path, witness=True) as (site, _):
        intact, restored = site.nodes
        image = take_image(restored)
        wait_until_vote_is_free(site.nodes)
        intact.sql(DB, insert("later"))
        # Both nodes report to the witness for this.
        wait_until_it_may_go(restored)
        cut_power(intact, restored)
        restore_image(restored, image)

        restored.repair()
        wait_for_problem(restored, "old copy")
        assert refuses_write(restored, DB, insert("alone"))
        intact.repair()
        site.wait_ready()
        assert rows(restored) == rows(intact) == ["later"]


def test_a_clone_that_reaches_only_the_witness_does_no_harm(tmp_path):
    """The witness lends no vote to a clone while it hears from the original. Nothing is written after the image, so the
    clone's log is as good as the original's."""
    with site_and_clone(tmp_path, witness=True) as (site, clone):
        original, partner = site.nodes
        site.network.cut(between([clone.name], [original.name, partner.name]))
        boot_clone(original, take_image(original), clone)
        wait_for_problem(clone, "switch the clone off")
        assert refuses_write(clone, DB, insert("clone"))
        wait_for(lambda: "clone" in (witness_of(original)["warning"] or ""), LONG, "the warning")

        wait_until_it_may_go(original)
        original.power_off()
        partner.sql(DB, insert("real"))
        assert refuses_write(clone, DB, insert("clone"))
        assert rows(partner) == ["real"]

        # The connection of the former process stays open at the witness, as it may behind NAT or a proxy.
        partner.power_off()
        partner.repair()
        wait_for(partner.serves, LONG, "the holder's return")
        partner.sql(DB, insert("again"))
        assert rows(partner) == ["real", "again"]


def test_a_recovery_behind_a_cut_link_stops_the_holder(tmp_path):
    """The node that holds the witness's vote stops accepting writes when the operator recovers its partner."""
    with site_and_clone(tmp_path, witness=True) as (site, _):
        holder, recovered = site.nodes
        recovered.stop()
        site.network.cut(between([holder.name], [recovered.name]))
        holder.sql(DB, insert("alone"))
        recovered.ask_cli("recover", "--i-accept-data-loss")
        wait_for_problem(holder, "recover has removed this one")
        assert refuses_write(holder, DB, insert("split"))
        recovered.start().sql(DB, insert("recovered"))


@pytest.mark.parametrize("machines", FULL_NODES)
def test_a_clone_that_reaches_all_but_its_original_does_not_write(tmp_path, machines):
    """The other nodes refuse a clone while its original answers. The clone of the leader wakes up as the leader of the
    present term."""
    with site_and_clone(tmp_path, machines=machines) as (site, clone):
        for count, original in enumerate([site.followers()[0], site.leader()], 1):
            site.network.cut(between([clone.name], [original.name]))
            boot_clone(original, take_image(original), clone)
            wait_for(clone.databases, LONG, "the clone's databases")
            assert refuses_write(clone, DB, insert("clone"))
            original.sql(DB, insert("real"))
            assert [rows(machine) for machine in site.nodes] == [["real"] * count] * machines
            clone.wait_for_log("this machine may be a clone")
            clone.power_off()
            clone.set_link("master br0")


@pytest.mark.parametrize("machines", FULL_NODES)
def test_restored_nodes_that_boot_first_follow_one_that_has_everything(tmp_path, machines):
    """no-lost-ack. The former leader is among them."""
    with site_and_clone(tmp_path, machines=machines) as (site, _):
        *restored, intact = [site.leader(), *site.followers()][: machines // 2 + 1]
        images = [take_image(machine) for machine in restored]
        intact.sql(DB, insert("later"))
        site.wait_caught_up()
        cut_power(*site.nodes)
        for machine, image in zip(restored, images, strict=True):
            restore_image(machine, image)
            machine.repair()
        wait_for(restored[0].databases, LONG, "the restored databases")
        assert refuses_write(restored[0], DB, insert("alone"))
        intact.repair()
        for machine in (*restored, intact):
            wait_for(machine.serves, LONG, machine)
            assert rows(machine) == ["later"]
