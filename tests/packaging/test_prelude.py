"""The checks of vm-tests/prelude.py can fail. The machines are stand-ins that answer the commands of those checks."""

import re
import unittest

import pytest
from conftest import ROOT

ROWS = [1_800_000_000_000_000 + number for number in range(4)]


class Node:
    """It has a writer's list of acknowledged rows, and a table that it shares with the other nodes."""

    def __init__(self, name, table):
        self.name, self.table, self.acked = name, table, ""

    def commit(self, *numbers):
        self.table.update((self.name, number) for number in numbers)
        self.acked += "".join(f"{number}\n" for number in numbers)

    def succeed(self, command, timeout=None):
        if command == "cat /root/acked":
            return self.acked
        if "select name, number" in command:
            return "".join(f"{name}|{number}\n" for name, number in sorted(self.table))
        if wanted := re.search(r"number = (\d+)", command):
            return str(sum(number == int(wanted[1]) for _, number in self.table))
        return ""

    execute = wait_until_succeeds = succeed


class Scenario:
    def __init__(self, engine):
        self.table = set()
        self.n1, self.n2 = self.nodes = [Node(name, self.table) for name in ("n1", "n2")]
        self.names = {"ENGINE": engine, "t": unittest.TestCase()}
        self.names["retry"] = lambda function, timeout_seconds: function(True)
        exec((ROOT / "vm-tests/prelude.py").read_text(), self.names)

    def check_after_a_fault_of_n1(self):
        acked, _ = self.names["stop_load"](*self.nodes)
        self.names["nothing_lost_but"]([self.n1], acked, *self.nodes)


@pytest.mark.parametrize("engine", ["embedded", "litefs"])
def test_a_scenario_without_acknowledged_rows_fails(engine):
    with pytest.raises(AssertionError, match="no acknowledged row"):
        Scenario(engine).check_after_a_fault_of_n1()


def test_a_scenario_fails_if_one_writer_has_no_rows():
    scenario = Scenario("embedded")
    scenario.n2.commit(*ROWS)
    with pytest.raises(AssertionError, match="no acknowledged row"):
        scenario.check_after_a_fault_of_n1()


def test_a_scenario_fails_if_a_power_cut_has_shortened_a_list():
    scenario = Scenario("embedded")
    for node in scenario.nodes:
        node.commit(*ROWS)
    scenario.names["remember"](*scenario.nodes)
    scenario.n1.acked = f"{ROWS[0]}\n"
    with pytest.raises(AssertionError, match="n1 has lost its list"):
        scenario.check_after_a_fault_of_n1()


@pytest.mark.parametrize("rest", ["18000", "\0" * 17, "18000" + "\0" * 11])
def test_a_line_that_a_power_cut_has_torn_is_no_row(rest):
    scenario = Scenario("embedded")
    for node in scenario.nodes:
        node.commit(*ROWS)
    scenario.n1.acked += rest
    scenario.check_after_a_fault_of_n1()


def test_a_primary_of_litefs_may_lose_only_rows_that_were_not_seen_everywhere():
    scenario = Scenario("litefs")
    scenario.n1.commit(*ROWS[:2])
    scenario.names["remember"](*scenario.nodes)
    scenario.n1.commit(*ROWS[2:])
    scenario.table.remove(("n1", ROWS[3]))
    scenario.check_after_a_fault_of_n1()
    scenario.table.remove(("n1", ROWS[1]))
    with pytest.raises(AssertionError, match="rows of n1 are lost"):
        scenario.check_after_a_fault_of_n1()
