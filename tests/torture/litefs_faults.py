"""Faults for `engine: litefs`, in addition to those of `faults.py` that apply to it.

After a fault in `LOSING`, acknowledged rows may be missing, because LiteFS replicates after it has answered. No
other fault may lose rows.
"""

import shutil
import signal
import time

from faults import fault, some_node

from harness.litefs import litefs_pid
from harness.network import between

# Some of these durations are longer than a lease, and some are shorter.
LONG = [0.4, 1.5, 4.0, 7.0]


@fault("kill-litefs", 2)
def kill_litefs(world, rng):
    """Kills LiteFS, which its daemon restarts. Sometimes it is killed again while it starts."""
    node = some_node(world, rng)
    for _ in range(rng.choice([1, 1, 1, 3])):
        world.daemons.signal_litefs(node)
        time.sleep(rng.uniform(0.1, 0.6))


@fault("stop-litefs", 1.5)
def stop_litefs(world, rng):
    """Sends SIGSTOP to LiteFS. Its daemon kills it if the pause lasts."""
    node, seconds = some_node(world, rng), rng.choice(LONG)
    pid = world.daemons.signal_litefs(node, signal.SIGSTOP)
    time.sleep(seconds)
    if pid is not None and litefs_pid(node.data) == pid:
        world.daemons.signal_litefs(node, signal.SIGCONT)


@fault("end-litefs", 0.5)
def end_litefs(world, rng):
    """Sends SIGTERM directly to LiteFS while its applications run."""
    world.daemons.signal_litefs(some_node(world, rng), signal.SIGTERM)
    time.sleep(rng.uniform(0.2, 1))


@fault("long-pause", 1)
def long_pause(world, rng):
    """The daemon stands still, while its LiteFS could go on: its guard has to end it."""
    node, seconds = some_node(world, rng), rng.choice(LONG)
    world.daemons.pause(node)
    time.sleep(seconds)
    world.daemons.resume(node)


@fault("primary-cut", 2)
def primary_cut(world, rng):
    """Cuts the primary off from both other nodes."""
    node = world.daemons.leading() or world.daemons.nodes[0]
    world.note(node=node.name)
    others = [each.name for each in world.daemons.nodes if each is not node]
    world.network.cut(between([node.name], others))
    time.sleep(rng.choice(LONG))
    world.network.heal()


@fault("one-way-cut", 1.5)
def one_way_cut(world, rng):
    """What a node sends is lost, or what is sent to it."""
    node = some_node(world, rng).name
    others = [each.name for each in world.daemons.nodes if each.name != node]
    out = rng.random() < 0.5
    cuts = {(node, other) if out else (other, node) for other in others}
    world.note(cut=sorted(cuts))
    world.network.cut(cuts)
    time.sleep(rng.choice(LONG))
    world.network.heal()


@fault("wiped-litefs", 0.7)
def wiped_litefs(world, rng):
    """Deletes a node's LiteFS data, or all of its data, after the other nodes have caught up."""
    node, everything = some_node(world, rng), rng.random() < 0.3
    world.note(everything=everything)
    # A cluster of which a second node is behind might have nothing left.
    if not world.daemons.gets_ready(20):
        world.note(left_out="the others are not ready")
        return
    world.daemons.kill(node, hold=True)
    world.daemons.wait_dead(node)
    end = time.monotonic() + 10
    while litefs_pid(node.data) is not None and time.monotonic() < end:
        time.sleep(0.01)
    # Only an operator may remove what was set aside.
    for path in node.data.iterdir():
        if path.name == "litefs" or (everything and path.name != "aside"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    world.daemons.wiped.append((node.name, time.monotonic_ns()))
    world.daemons.release(node)


# These faults may lose no rows.
HARMLESS = ["switchovers", "end-daemon", "kill-application"]
LOSING = [
    "kill-litefs", "stop-litefs", "end-litefs", "long-pause", "primary-cut", "one-way-cut", "wiped-litefs",
    "kill-daemon", "stop-daemon", "stop-application", "halves", "flapping", "kill-in-partition", "restart-all",
    "stop-all", "lossy-network",
]  # fmt: skip
