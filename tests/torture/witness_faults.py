"""The faults of two nodes and a witness. The other faults hit such a cluster too."""

import shutil
import signal
import time

from faults import fault, some_node
from operators import Operator

from harness.exit_codes import NO_INPUT
from harness.network import between

NAMES = ["long-outage", "witness-down", "witness-cut-off", "witness-replaced"]


def add_witness(daemons):
    witness = daemons.witness.start()
    Operator(daemons).ask("member", "add-witness", witness.address, "--token", witness.token)


@fault("long-outage", 2)
def long_outage(world, rng):
    """A node is down for so long that its partner works alone. Sometimes the partner fails too, before it is back."""
    node, seconds, both = some_node(world, rng), rng.choice([2, 5]), rng.random() < 0.4
    partner = next(other for other in world.daemons.nodes if other is not node)
    world.note(both=both)
    world.daemons.kill(node, hold=True)
    time.sleep(seconds)
    if both:
        world.daemons.kill(partner, hold=True)
    world.daemons.release(node)
    if both:
        time.sleep(3)
        world.daemons.release(partner)


@fault("witness-down", 1)
def witness_down(world, rng):
    """The witness is killed, before or after a node."""
    node, first = some_node(world, rng), rng.random() < 0.5
    if not first:
        world.daemons.kill(node, hold=True)
        time.sleep(rng.uniform(0, 1))
    world.daemons.witness.stop(signal.SIGKILL)
    world.daemons.kill(node)
    time.sleep(rng.choice([0.5, 4]))
    world.daemons.witness.start()


@fault("witness-cut-off", 1)
def witness_cut_off(world, rng):
    """One node reaches neither its partner nor the witness, or only gets no answers from the witness."""
    node, answers_only = some_node(world, rng).name, rng.random() < 0.5
    partners = [other.name for other in world.daemons.nodes if other.name != node]
    to_witness = {("witness", node)} if answers_only else between([node], ["witness"])
    world.network.cut(between([node], partners) | to_witness)
    time.sleep(rng.choice([1.5, 4]))
    world.network.heal()


@fault("witness-replaced", 0.5)
def witness_replaced(world, _rng):
    daemons = world.daemons
    daemons.witness.stop(signal.SIGKILL)
    shutil.rmtree(daemons.witness.data)
    Operator(daemons).ask("member", "remove-witness", good=[NO_INPUT])
    add_witness(daemons)
