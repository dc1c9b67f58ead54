"""Membership faults: nodes join and leave while all clients write.

When a fault returns, the cluster has the same names as before, and all are voters.
"""

import time

from disk_faults import wipe
from faults import fault, some_node
from operators import Operator


def bother(world, rng, node):
    """Kills the leader, the node itself, or nobody, while a node catches up."""
    victim, after = rng.choice([None, None, "leader", "itself"]), rng.uniform(0, 0.6)
    world.note(killed=victim)
    time.sleep(after)
    if victim == "leader":
        world.daemons.kill(world.daemons.leading() or world.daemons.nodes[0])
    elif victim == "itself":
        world.daemons.kill(node)


def come_back(world, rng, operator, node):
    """A node that is no member any more joins, under its old name and with a new number. The cluster's
    version may have been raised without it."""
    node.program = world.daemons.program
    operator.join(node)
    world.daemons.is_back(node)
    bother(world, rng, node)
    operator.wait_role(node, "voter", "leader")


@fault("guest", 1)
def guest(world, rng):
    """A node joins as a voter or a learner, and gets applications. It may change its role, and is then removed,
    alive or dead."""
    learner, changes, dead = rng.random() < 0.5, rng.randint(0, 2), rng.random() < 0.3
    node, operator = world.daemons.guest, Operator(world.daemons)
    world.note(learner=learner, changes=changes, dead=dead)
    operator.join(node, learner)
    world.daemons.is_back(node)
    specs = [{"workload": kind, "burst": 20, "pause": 0.04} for kind in ("bank", "lists")]
    visitors = world.applications.come([(node, spec) for spec in specs])
    bother(world, rng, node)
    operator.wait_role(node, *(["learner"] if learner else ["voter", "leader"]))
    for _ in range(changes):
        time.sleep(rng.uniform(0, 1))
        (operator.promote if learner else operator.demote)(node)
        learner = not learner
        operator.wait_role(node, *(["learner"] if learner else ["voter", "leader"]))
    time.sleep(rng.uniform(0, 1))
    leave(world, operator, node, dead)
    world.applications.go(visitors)
    wipe(node)


@fault("demoted", 0.7)
def demoted(world, rng):
    """Demotes a voter for a while, so that its mount becomes read-only while its applications write."""
    node, seconds = some_node(world, rng), rng.choice([0, 0.5, 2.0])
    operator = Operator(world.daemons)
    operator.demote(node)
    time.sleep(seconds)
    operator.promote(node)
    operator.wait_role(node, "voter", "leader")


@fault("removed", 1)
def removed(world, rng):
    """A member is removed, alive or dead, and comes back by a token."""
    node, dead, seconds = some_node(world, rng), rng.random() < 0.4, rng.choice([0, 0.5, 2.0])
    operator = Operator(world.daemons)
    world.note(dead=dead)
    leave(world, operator, node, dead)
    time.sleep(seconds)
    come_back(world, rng, operator, node)


def leave(world, operator, node, dead):
    """A dead node learns of its removal when it is restarted."""
    if dead and world.daemons.witness:
        # Only the holder of the vote can remove its partner.
        operator.ask("member", "can-stop", node.name, "--wipe", but=node)
    if dead:
        world.daemons.kill(node, hold=True)
    world.daemons.is_to_leave(node)
    operator.remove(node)
    if dead:
        world.daemons.release(node)
    operator.wait_gone(node)


@fault("wiped", 1)
def wiped(world, rng):
    """Wipes a node's data. The node is either just restarted, and asks the others for their state, or it is removed
    and joins as a new one. It has to rejoin if its configuration is older than the membership."""
    node, seconds, anew = some_node(world, rng), rng.choice([0, 0.5, 2.0]), rng.random() < 0.5
    operator = Operator(world.daemons)
    anew = anew or not operator.knows_the_others(node)
    world.note(anew=anew)
    operator.ask("member", "can-stop", node.name, "--wipe", but=node)
    world.daemons.kill(node, hold=True)
    world.daemons.wait_dead(node)
    wipe(node)
    time.sleep(seconds)
    if anew:
        operator.remove(node)
        come_back(world, rng, operator, node)
    else:
        world.daemons.release(node)
        bother(world, rng, node)
