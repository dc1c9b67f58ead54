"""Changes the membership as an operator does. Each command is retried while the cluster cannot decide, for lack of a
leader or a quorum."""

import re
import shutil
import subprocess
import time

from supervised import REMOVED

from harness.exit_codes import CANNOT_CREATE, NO_INPUT
from harness.processes import TIMEOUT_FACTOR, wait_until

# One command answers within so many seconds (bounded-answer).
ANSWER = 60
# The cluster decides within this many seconds after the faults are over.
DECIDED = 40 * TIMEOUT_FACTOR


class Failed(Exception):
    """The cluster does not do what it is told; the run cannot go on."""


class Operator:
    def __init__(self, daemons):
        self.daemons = daemons

    def once(self, node, *words):
        """One command, on a node's machine."""
        command = [
            *self.daemons.network.inside(node.name),
            str(self.daemons.program),
            *map(str, words),
        ]
        try:
            return subprocess.run(command, capture_output=True, text=True, timeout=ANSWER)
        except subprocess.TimeoutExpired:
            raise Failed(f"no answer in {ANSWER} s: {words}") from None

    def ask(self, *words, but=None, good=()):
        """Tries the nodes in turn, except `but`, until one succeeds. `good` has the exit codes which show that an
        earlier attempt succeeded: the member does not exist, or already votes."""
        said, end = "nobody was asked", time.monotonic() + DECIDED
        while time.monotonic() < end:
            for node in self.daemons.nodes:
                if node is but or not node.is_alive():
                    continue
                done = self.once(node, *words, "--config", node.config)
                if done.returncode in (0, *good):
                    return done.stdout.strip()
                said = f"{node}: {done.returncode}: {done.stderr.strip()}"
            time.sleep(0.1)
        raise Failed(f"{words}: {said}")

    def remove(self, node):
        self.ask("member", "remove", node.name, but=node, good=[NO_INPUT])

    def promote(self, node):
        self.ask("member", "promote", node.name, good=[CANNOT_CREATE])

    def demote(self, node):
        self.ask("member", "demote", node.name, good=[CANNOT_CREATE])

    def join(self, node, learner=False):
        """Joins with a new token, and keeps the settings of the node's configuration."""
        others = [each.mesh for each in self.daemons.nodes if each is not node]
        place = ["--name", node.name, "--address", node.mesh]
        place += ["--config", node.config, "--replace"]
        said, end = "", time.monotonic() + DECIDED
        while time.monotonic() < end:
            token = self.ask("token", "create", *(["--learner"] if learner else []), but=node)
            done = self.once(node, "join", token, "--server", ",".join(others), *place)
            if done.returncode == 0:
                return
            said = f"{done.returncode}: {done.stderr.strip()}"
            if "has this name" in said:
                # It was let in, and the answer was lost.
                self.remove(node)
        raise Failed(f"{node} is not let in: {said}")

    def members(self):
        """Returns the members as the leader sees them, or nothing while there is no leader."""
        leader = self.daemons.leading()
        code, members = leader.ask("/members") if leader else (0, None)
        return members if code == 200 else []

    def roles(self):
        return {each["name"]: each["role"] for each in self.members()}

    def knows_the_others(self, node):
        """Whether a node can find the cluster with only its configuration. It does not accept members that joined
        later."""
        shown = self.once(node, "config", "show", node.config).stdout
        known = {int(number) for number in re.findall(r"^- id: (\d+)$", shown, re.MULTILINE)}
        members = {each["id"] for each in self.members()}
        return bool(members) and members <= known

    def wait_role(self, node, *roles):
        if not wait_until(lambda: self.roles().get(node.name) in roles, DECIDED, 0.1):
            raise Failed(f"{node} is not {roles} after {DECIDED} s, but {self.roles()}")

    def wait_gone(self, node):
        """A removed node ends by itself, and what it held is kept (nothing-discarded)."""
        if not self.daemons.has_ended(node, DECIDED):
            raise Failed(f"{node} was removed, and does not end")
        if node.process.returncode != REMOVED:
            raise Failed(f"{node} was removed, and ended with {node.process.returncode}")
        kept = list((node.data / "aside").glob("*/identity"))
        if len(kept) != 1 or not (kept[0].parent / "raft").is_dir():
            raise Failed(f"nothing-discarded: of the removed {node} {kept} is kept")
        shutil.rmtree(kept[0].parent)
