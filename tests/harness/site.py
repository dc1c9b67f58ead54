"""Three machines and a client on one switch, each in a network namespace. A machine is all processes in its namespace."""

import http.client
import os
import signal
from contextlib import suppress
from pathlib import Path

from harness import isolation
from harness.cluster import Cluster
from harness.faulty_disk import FaultyDisk
from harness.guards import Guard, get, status_of, wait_for_state
from harness.machine import Machine
from harness.network import Network
from harness.processes import LONG, children, end_process, is_alive, pause_process, run, wait_for
from harness.programs import PROGRAM
from harness.witness import Witness, wait_until_vote_is_free

NAMES = ["n1", "n2", "n3"]
# The floating address, and the ports of the forwarder and of the application on every machine.
ADDRESS, PORT, TO = "10.77.0.50", 3000, 3001


def set_link(name, state):
    """Changes a link at the switch, so that the machine behind it keeps its addresses."""
    run("ip", "-n", "hub", "link", "set", name, *state.split())


class SiteMachine(Machine):
    """Its node runs as `litefs-py node --restart`, so programs keep their files when the daemon restarts."""

    def __init__(self, directory, name, program, network):
        super().__init__(directory, name, program, network)
        self.options.append("--restart")

    def daemon_pid(self):
        return wait_for(lambda: children(self.pid), LONG, "a daemon")[0]

    def pids(self):
        return [int(pid) for pid in run("ip", "netns", "pids", self.name).stdout.split()]

    def signal(self, how, pids=None):
        for pid in self.pids() if pids is None else pids:
            with suppress(ProcessLookupError, FileNotFoundError):
                if how == signal.SIGSTOP:
                    pause_process(pid)
                else:
                    os.kill(pid, how)

    def set_link(self, state):
        set_link(self.name, state)

    def unplug(self):
        self.set_link("nomaster")

    def freeze(self):
        self.unplug()
        self.signal(signal.SIGSTOP)
        self.paused = True

    def power_off(self):
        self.freeze()
        pids = self.pids()
        self.signal(signal.SIGKILL, pids)
        isolation.end_mount(self.mount)
        end_process(self.process)
        wait_for(lambda: not any(map(is_alive, pids)), LONG, f"the end of {self}")
        self.killed, self.paused = True, False

    def addresses(self):
        return run("ip", "-n", self.name, "-brief", "address", "show", "eth0").stdout.split()[2:]

    def has(self, address):
        return any(own.startswith(f"{address}/") for own in self.addresses())

    def repair(self):
        self.set_link("master br0")
        self.signal(signal.SIGCONT)
        self.paused = False
        if not self.is_alive():
            self.start(ready=False)


class Site(Cluster):
    """Use it in a mount namespace of its own."""

    def __init__(self, directory, program=PROGRAM, witness=False, disk_mib=None, names=NAMES):
        """With `witness`, the last machine runs a witness instead of a node. With `disk_mib`, each node has its data
        directory on a `FaultyDisk` of this size."""
        self.network = Network([*names, "client"])
        nodes = names[:-1] if witness else names
        super().__init__(
            directory, [SiteMachine(directory, name, program, self.network) for name in nodes]
        )
        self.guards, self.disks = [], {}
        for machine in self.nodes if disk_mib else ():
            self.disks[machine] = FaultyDisk(machine.directory / "disk", disk_mib)
            machine.data = self.disks[machine].directory / "data"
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

    def lead(self, machine: SiteMachine) -> None:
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
        self, name: str, holder: SiteMachine, *options: str, address: str | None = None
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
