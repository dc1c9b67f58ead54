"""Two versions in one cluster.

LITEFS_PY_EARLIER=/path/to/an/earlier/litefs-py    tests/scripts/earlier.py builds it from history
"""

import functools
import os
import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

from faults import FAULTS, fault, some_node

EARLIER = os.environ.get("LITEFS_PY_EARLIER")
ENTRY_MISSING = "its entry is missing"


def left_out():
    """The faults that this run cannot have, and why."""
    if not EARLIER:
        return {"other-version": "needs an earlier version: LITEFS_PY_EARLIER"}
    if knows_members():
        return {}
    why = "the earlier version does not know what this needs"
    return {name: why for name, each in FAULTS.items() if each.newer}


def limits():
    """What this run leaves out besides faults, and why (docs/reference/older-versions.md)."""
    found = {}
    if EARLIER and not can_leave_wal(Path(EARLIER)):
        found["leaving WAL mode on a node while it runs the earlier version"] = "it refuses that"
    if EARLIER and not can_inherit_mount(Path(EARLIER)):
        found["keeping the mount during a downgrade"] = "the earlier version cannot take it over"
    if EARLIER and is_first_build(EARLIER):
        found['"back in time" for reads from a dead mount of the earlier version'] = (
            "it does not close its wal-indexes"
        )
    if EARLIER and replays_deletions(EARLIER):
        found[f'exits of the earlier version with "{ENTRY_MISSING}"'] = (
            "it replays an old deletion on a newer database of that name"
        )
    return found


@functools.cache
def replays_deletions(program: str) -> bool:
    """Each round creates the databases anew, and a restart of 0.2.0 then deletes them beneath their writers."""
    return subprocess.check_output([program, "--version"], timeout=30).split()[1] == b"0.2.0"


def is_known_exit(end: dict) -> bool:
    """Whether this event is an exit of 0.2.0 after it has replayed a deletion."""
    return any(ENTRY_MISSING in line for line in end["errors"]) and replays_deletions(
        end["program"]
    )


@functools.cache
def can_inherit_mount(program):
    asked = subprocess.run([program, "unmount", "--help"], capture_output=True, timeout=30)
    return b"--unless-restarted" in asked.stdout


def is_first_build(program):
    """Only the first build of 0.1.0 has no `init --flat`."""
    return bool(EARLIER) and Path(program) == Path(EARLIER) and not knows_files()


def can_leave_wal(program):
    return not is_first_build(program)


def unclosed_lives(events):
    """The lives of the first build, as (node, number). Readers may see old pages after its mount has ended."""
    numbers, found = Counter(), []
    for start in events.of("start"):
        numbers[start["node"]] += 1
        if is_first_build(start.get("program", "")):
            found.append((start["node"], numbers[start["node"]]))
    return found


def knows_members():
    asked = subprocess.run([EARLIER, "member", "--help"], capture_output=True, timeout=30)
    return asked.returncode == 0


@functools.cache
def knows_files():
    asked = subprocess.run([EARLIER, "init", "--help"], capture_output=True, timeout=30)
    return b"--flat" in asked.stdout


@fault("other-version", 2)
def other_version(world, rng):
    """A node is stopped, in order or not, and started by the other version; or all, one by one."""
    node, all_of_them = some_node(world, rng), rng.random() < 0.3
    how = rng.choice([signal.SIGTERM, signal.SIGTERM, signal.SIGKILL])
    program = Path(EARLIER) if node.program == world.daemons.program else world.daemons.program
    nodes = world.daemons.nodes if all_of_them else [node]
    world.note(earlier=program != world.daemons.program, all=all_of_them, how=how.name)
    for each in nodes:
        if each.program == program:
            continue
        world.daemons.kill(each, hold=True, how=how)
        world.daemons.wait_dead(each)
        if not can_inherit_mount(program):
            # Its own unit does this, by `litefs-py unmount`. It would wait for the kept mount for ever.
            world.daemons.end_kept_mount(each)
        each.program = program
        world.daemons.release(each)
        world.daemons.gets_ready(20)
    time.sleep(0.3)
