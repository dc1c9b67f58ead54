"""A cluster in the middle of an upgrade. Its first node begins with the release before.

LITEFS_PY_EARLIER=/path/to/that/litefs-py    tests/scripts/earlier.py builds it from history
"""

import os
import signal
from pathlib import Path

from faults import fault, some_node

EARLIER = os.environ.get("LITEFS_PY_EARLIER")


def left_out():
    """The faults that this run cannot have, and why."""
    return {} if EARLIER else {"other-version": "needs the release before: LITEFS_PY_EARLIER"}


@fault("other-version", 2)
def other_version(world, rng):
    """A node is stopped, in order or not, and started by the other release. The last old node is seldom upgraded,
    because that raises the cluster's version, and none can go back then."""
    daemons, node = world.daemons, some_node(world, rng)
    how, finishes = rng.choice([signal.SIGTERM, signal.SIGTERM, signal.SIGKILL]), rng.random() < 0.3
    old = [each for each in daemons.nodes if each.program != daemons.program]
    if old == [node] and not finishes:
        node = daemons.nodes[daemons.nodes.index(node) - 1]
    goes_back = bool(old) and node not in old
    world.note(changed=node.name, earlier=goes_back, how=how.name)
    daemons.kill(node, hold=True, how=how)
    daemons.wait_dead(node)
    node.program = Path(EARLIER) if goes_back else daemons.program
    daemons.release(node)
    daemons.gets_ready(20)
