"""Crashes of a daemon at exact points of a program's call."""

import select
import subprocess
import sys
from pathlib import Path

from harness.processes import LONG, die_with_parent, end_process, wait_for

ANSWER_KILLER = Path(__file__).with_name("answer_killer.py")


def crash_before_answer(cluster, node, number, client, begin):
    """Calls `begin`, which gives `client` something to do. Kills the node just before it gives the
    kernel its answer of this number, and starts it again. Returns False if the client was done with
    fewer answers. The caller then reads the client's result."""
    with subprocess.Popen(
        [sys.executable, ANSWER_KILLER, str(node.pid), str(number)],
        stdout=subprocess.PIPE,
        preexec_fn=die_with_parent,
    ) as killer:
        try:
            assert killer.stdout.readline() == b"counting\n"
            begin()
            outputs = [killer.stdout, client.process.stdout]
            wait_for(lambda: select.select(outputs, [], [], 1)[0], LONG, "a crash or a result")
        finally:
            killer.terminate()
            end_process(killer)
    if killer.returncode != 0:
        return False
    wait_for(lambda: not node.is_alive(), LONG, f"the end of {node}")
    cluster.restart(node)
    return True
