"""Carries out a plan, in a local directory or on the mount."""

import socket
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

from plans import Plan, Step, parse
from stores import LARGE_KEYS
from users import FILE, Outcome, Role, User

from harness import LONG, Node, run
from harness.api import UnixConnection
from harness.processes import TIMEOUT_FACTOR, wait_until

# Every run ends with these steps. `c` has the program of `a`, on a third node.
END = parse("a.close a.kill b.close b.kill c.read c.close a.read a.close")


class Disk:
    """One local directory for all users."""

    def __init__(self, scratch: Path) -> None:
        self.path = Path(tempfile.mkdtemp(dir=scratch))

    def directory(self, user: str) -> Path:
        return self.path

    def catch_up(self, user: str) -> None:
        pass

    def export(self, user: str, stack: ExitStack) -> None:
        pass


class Mount:
    """One new directory of a cluster, which each user sees through its node."""

    def __init__(self, nodes: list[Node], plan: Plan) -> None:
        self.nodes = {"a": nodes[0], "b": nodes[plan.nodes - 1], "c": nodes[2]}
        self.name = Path(run("mktemp", "-d", "-p", nodes[0].mount).stdout.strip()).name

    def directory(self, user: str) -> Path:
        return self.nodes[user].mount / self.name

    def catch_up(self, user: str) -> None:
        """Reads are local, so only a barrier makes the turns of two nodes follow each other."""
        self.nodes[user].barrier()

    def export(self, user: str, stack: ExitStack) -> None:
        """The node reads the present state until the stack is closed. It refuses a file that is no database."""
        client = UnixConnection(self.nodes[user].socket, LONG * TIMEOUT_FACTOR)
        client.request("GET", f"/databases/{quote(f'{self.name}/{FILE}', safe='')}/export")
        stack.callback(client.close)
        # The users' processes inherit the socket, so closing it is not enough.
        stack.callback(client.sock.shutdown, socket.SHUT_RDWR)
        client.sock.recv(1)


def is_busy(outcome: Outcome) -> bool:
    return "database is locked" in (outcome.error or "")


def call_patiently(user: User, call: str, key: int) -> Outcome:
    """Repeats a call for as long as a busy timeout would."""
    outcomes = []

    def is_answered() -> bool:
        outcomes.append(user.call(call, key))
        return not is_busy(outcomes[-1])

    wait_until(is_answered, 5 * TIMEOUT_FACTOR)
    return outcomes[-1]


def carry_out(
    plan: Plan,
    place: Disk | Mount,
    scratch: Path,
    must_succeed: Callable[[list[Outcome]], bool] = lambda _: False,
) -> list[Outcome]:
    """Returns the outcome of each step, including those of `END`. `must_succeed` gets the outcomes so far, and says
    whether the next call is worth repeating."""
    programs = plan.programs | {"c": plan.programs["a"]}
    containers = {"b": Path(tempfile.mkdtemp(dir=scratch))} if plan.access == "bound" else {}
    users = {
        name: User(
            Role(program, programs["a"], place.directory(name), scratch, containers.get(name))
        )
        for name, program in programs.items()
    }
    outcomes: list[Outcome] = []

    def take(step: Step, key: int) -> Outcome:
        place.catch_up(step.user)
        if step.call == "export":
            place.export(step.user, stack)
            return Outcome()
        call, key = ("write", LARGE_KEYS + key) if step.call == "grow" else (step.call, key)
        if must_succeed(outcomes):
            return call_patiently(users[step.user], call, key)
        return users[step.user].call(call, key)

    with ExitStack() as stack:
        for user in users.values():
            stack.callback(user.kill)
        for key, step in enumerate(plan.steps + END):
            outcomes.append(take(step, key))
    return outcomes
