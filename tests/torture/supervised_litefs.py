"""Supervised nodes with `engine: litefs`. Each daemon runs a real LiteFS."""

import os
import re
import signal
import time
from datetime import datetime

from supervised import SupervisedCluster

from harness import isolation
from harness.litefs import litefs_pid
from harness.programs import find_litefs

# Matches the colour codes in a log.
ESCAPES = re.compile(r"\x1b\[[0-9;]*m")


def why_not(program):
    """Returns the reason why this machine cannot run the tests, or None."""
    return find_litefs()[1] or isolation.why_not(program)


class SupervisedLitefsCluster(SupervisedCluster):
    """`settings["litefs"]` is that section of the configuration. `wiped` has (node, time) for each LiteFS whose data
    was deleted."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.wiped = []

    def configuration(self, node, number, authority):
        config = super().configuration(node, number, authority)
        config.pop("scrub_interval", None)
        config["mount"].pop("passthrough")
        config["engine"] = "litefs"
        config["litefs"] = {"binary": str(find_litefs()[0]), **self.settings["litefs"]}
        return config

    def signal_litefs(self, node, number=signal.SIGKILL):
        """Signals the node's LiteFS. Returns its pid, or None if it was not running."""
        pid = litefs_pid(node.data)
        try:
            if pid is not None:
                os.kill(pid, number)
        except ProcessLookupError:
            return None
        return pid

    def tenures(self):
        """Returns {term: (start, node)} for the last hundred primaries, from the node with the newest history. Times
        are nanoseconds of the monotonic clock."""
        ahead = time.time_ns() - time.monotonic_ns()
        told = [node.ask("/history") for node in self.nodes]
        told = [history for code, history in told if code == 200]
        longest = max(told, key=lambda history: history[-1]["term"] if history else 0, default=[])
        return {
            each["term"]: (each["since_ms"] * 10**6 - ahead, each["leader"]) for each in longest
        }

    def ends(self, since):
        """Returns (node, time) for each end of a LiteFS: its daemon was taken down, or has logged the end."""
        found = [(node, at) for node, times in self.events.times("down").items() for at in times]
        ahead = time.time_ns() - time.monotonic_ns()
        for node in self.nodes:
            for line in node.log().splitlines():
                if "LiteFS has ended" in line or "fatal error occurred while committing" in line:
                    at = datetime.fromisoformat(ESCAPES.sub("", line).split()[0])
                    found.append((node.name, int(at.timestamp() * 1e9) - ahead))
        return [(node, at) for node, at in found if at > since]

    def diverged(self, node):
        """Lists the data that this node has set aside."""
        code, listed = node.ask("/diverged", timeout=10)
        if code != 200:
            raise OSError(f"{node} does not say what it has set aside: {code} {listed}")
        return listed
