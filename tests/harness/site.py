"""Three machines and a client on one switch, each in a network namespace. A machine is all processes in its namespace."""

import http.client
import signal
from pathlib import Path

from harness import isolation
from harness.cluster import Cluster
from harness.faulty_disk import FaultyDisk
from harness.guards import Guard, get, status_of, wait_for_state
from harness.machine import Machine
from harness.network import Network
from harness.processes import LONG, children, run, wait_for
from harness.programs import PROGRAM
from harness.witness import Witness, wait_until_vote_is_free

NAMES = ["n1", "n2", "n3"]
# The floating address, and the ports of the forwarder and of the application on every machine.
ADDRESS, PORT, TO = "10.77.0.50", 3000, 3001


class Site(Cluster):
    """Use it in a mount namespace of its own."""

    def __init__(self, directory, program=PROGRAM, witness=False, disk=None, names=NAMES):
        """With `witness`, the last machine runs a witness instead of a node. Each `Machine` gets `disk`."""
        self.network = Network([*names, "client"])
        nodes = names[:-1] if witness else names
        machines = [
            Machine(directory, name, program, self.network, disk, is_supervised=True)
            for name in nodes
        ]
        super().__init__(directory, machines)
        self.guards = []
        self.disks = {
            machine: machine.disk for machine in machines if isinstance(machine.disk, FaultyDisk)
        }
        self.witness = Witness.on(self.network, names[-1], directory, program) if witness else None

    def start(self):
        self.network.make()
        for number, name in enumerate(self.network.names, 1):
            run("ip", "-n", name, "address", "add", f"fd77::{number}/64", "dev", "eth0", "nodad")
        first, *others = self.nodes
        first.init().start()
        for machine in others:
            machine.become_member(first)
        self.wait_ready()
        if self.witness:
            self.witness.start().add_to(first)
            wait_until_vote_is_free(self.nodes)
        return self

    def lead(self, machine: Machine) -> None:
        """Makes this machine the leader.

        Starting an application can make enough commits for the leadership to follow it. A test that needs the two apart
        calls this afterwards with a follower, which has counted none of those commits (`follow_writes`, leadership.rs).
        """

        def leads() -> bool:
            machine.ask_cli("switchover", "--to", machine.name, check=False)
            return self.leading() is machine

        wait_for(leads, LONG, f"{machine} to lead")

    def guard(self, machine, name, *options, address=f"{ADDRESS}/24", **more):
        """A guard that has not been started yet."""
        floating = ["--address", address] if address else []
        where = {"program": machine.program, "inside": machine.inside, "ports": (PORT, TO)}
        self.guards.append(Guard(machine, name, *floating, *options, **where | more))
        return self.guards[-1]

    def run_application(
        self, name: str, holder: Machine, *options: str, address: str | None = None
    ) -> dict:
        """Runs the application on `holder`, with the other nodes as standbys. Returns its first answer."""
        for machine in sorted(self.nodes, key=lambda machine: machine is not holder):
            self.guard(machine, name, *options, address=address).start()
            wait_for_state(machine, name, "running")
        self.wait_for_standbys(name)
        return self.answer("/count", host=holder.address)

    def wait_for_standbys(self, name: str) -> None:
        def are_known() -> bool:
            counts = {len(status_of(one, name).get("standbys", ())) for one in self.nodes}
            return counts == {len(self.nodes) - 1}

        wait_for(are_known, LONG, "all standbys")

    def call(self, action, on="client"):
        return self.network.call_inside(getattr(on, "name", on), action)

    def get(self, path="/", host=ADDRESS, timeout=0.5):
        """Returns the application's response to the client, which is empty if there is none."""

        def ask():
            try:
                return get(host, PORT, path, timeout)
            except (OSError, http.client.HTTPException):
                return {}

        return self.call(ask)

    def answer(self, path="/", host=ADDRESS, other_than=None):
        """Repeats the request until an instance on a machine other than `other_than` answers."""

        def answered():
            node = self.get(host=host).get("node")
            return node not in (None, getattr(other_than, "name", None)) and self.get(
                path, host, LONG
            )

        return wait_for(answered, LONG, f"an answer at {host}")

    def repair_disks(self) -> None:
        for disk in self.disks.values():
            disk.repair()

    def heal(self):
        """Ends all guards and applications, and brings the machines back."""
        self.network.heal()
        for machine in self.nodes:
            machine.repair()
        self.wait_ready()
        while self.guards:
            self.guards.pop().stop()
        for machine in self.nodes:
            daemon = machine.daemon_pid()
            own = {machine.pid, daemon, *children(daemon)}
            machine.signal(signal.SIGKILL, set(machine.pids()) - own)
            run("ip", "-n", machine.name, "address", "flush", "dev", "eth0", "dynamic")
        self.wait_caught_up()
        if self.witness:
            wait_until_vote_is_free(self.nodes)

    def clear(self):
        self.repair_disks()
        if self.witness:
            self.witness.stop()
        for machine in self.nodes:
            if Path(f"/run/netns/{machine.name}").exists():
                machine.signal(signal.SIGKILL)
            isolation.end_mount(machine.mount)
            machine.clear()
        for guard in self.guards:
            guard.stop()
        self.network.clear()
        for disk in self.disks.values():
            disk.remove()
