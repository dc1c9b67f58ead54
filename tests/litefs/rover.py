"""An application that writes on whichever node is primary."""

import subprocess
import sys
import time
from pathlib import Path

from harness import LONG, Writer, die_with_parent, wait_for

CLIENT = [sys.executable, "-IS", Path(__file__).with_name("rover_client.py")]


class Rover(Writer):
    """It writes until the end of its block."""

    def __init__(self, cluster, name, log, pause=0):
        self.cluster, self.who, self.log = cluster, "rover", Path(log)
        places = [f"{node.mount}={node.api}" for node in cluster.nodes]
        command = [*CLIENT, name, log, str(pause), *places]
        self.process = subprocess.Popen(command, preexec_fn=die_with_parent)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()

    def wrote(self, moment, rows=20, deadline=LONG):
        """Returns when it has written so many rows after this time."""
        wait_for(lambda: self.after(moment) >= rows, deadline, "writes after the fault")

    def pause_after(self, moment):
        """Returns the seconds from the last acknowledged row before this time to the first one after it."""
        times = self.times()
        before = max((when for when in times if when <= moment), default=moment)
        after = min((when for when in times if when > moment), default=float("inf"))
        return after - before

    def kill_primaries(self, rounds):
        """Repeatedly kills the primary's LiteFS, and waits each time for new rows. Yields the time of each kill."""
        for _ in range(rounds):
            self.wrote(time.time())
            leader = self.cluster.leader()
            moment = time.time()
            leader.kill_litefs()
            self.wrote(time.time())
            yield moment
            wait_for(lambda: all(n.is_ready() for n in self.cluster.nodes), 30, "all nodes ready")
