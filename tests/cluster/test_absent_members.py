"""A node returns to a cluster whose members have changed while it was off."""

import signal

import pytest

from harness import LONG, Machine, taken_down, token, wait_for
from harness.machine import leader_of


def remove(asked, machine):
    machine.stop(signal.SIGKILL)

    def is_removed():
        asked.ask_cli("member", "remove", machine.name, check=False)
        members = asked.members()
        return members and machine.name not in members

    wait_for(is_removed, LONG, f"the removal of {machine.name}")


@pytest.mark.parametrize("count", [3, 5])
def test_a_node_follows_a_leader_that_has_joined_while_it_was_off(tmp_path, count):
    """converges: the node learns of the unknown leader from the members that it knows, and then catches up."""
    machines = [Machine(tmp_path, f"n{number}") for number in range(1, count + 2)]
    first, *others, absent, new = machines
    with taken_down(machines):
        first.init().start()
        for machine in (*others, absent):
            machine.become_member(first)
        absent.barrier()
        absent.stop()
        new.become_member(first)
        new.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")

        def leads():
            new.ask_cli("switchover", "--to", new.name, check=False)
            return new.is_primary()

        wait_for(leads, LONG, "the new leader")
        absent.start().barrier()
        assert absent.sql("app.db", "SELECT x FROM t") == [[1]]
        assert leader_of(machines) is new


def test_a_node_that_knows_no_member_any_more_says_how_to_join_again(tmp_path):
    """authenticated-access: the node does not take a stranger's word for who the members are, and its log says how to
    join again."""
    machines = [Machine(tmp_path, f"n{number}") for number in range(1, 4)]
    first, absent, new = machines
    with taken_down(machines):
        first.init().start()
        absent.join(token(first, "--learner"), first, check=True)
        absent.start().barrier()
        absent.stop()
        new.become_member(first)
        new.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
        new.ask_cli("member", "remove", "n1", check=False)
        first.ends()

        absent.start(ready=False).wait_for_log("litefs-py member remove n2 on n3")
        assert not absent.is_ready()
        remove(new, absent)
        absent.join(token(new), new, check=True, replace=True)
        absent.start().barrier()
        assert absent.sql("app.db", "SELECT x FROM t") == [[1]]
