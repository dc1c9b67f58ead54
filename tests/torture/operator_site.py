"""Machines with small disks and links that can be slow, and the manual's single steps on them."""

import json
import random
import shutil
from pathlib import Path

from harness.exit_codes import NO_INPUT
from harness.network import SWITCH, Network
from harness.processes import TIMEOUT_FACTOR, run, wait_until
from harness.site import SiteMachine
from harness.small_disk import SmallDisk
from harness.witness import Witness

# Whatever the manual says to wait for has to happen within this many seconds.
PATIENCE = 120


class Server(SiteMachine):
    def __init__(
        self, directory: Path, name: str, program: Path, network: Network, mib: int
    ) -> None:
        super().__init__(directory, name, program, network)
        self.disk = SmallDisk(self.directory / "disk", mib)
        self.data = self.disk.data

    def limit_link(self, mbit: int) -> None:
        """Limits what the machine receives."""
        shape = f"root tbf rate {mbit}mbit burst 256kb latency 50ms"
        run("tc", "-n", SWITCH, "qdisc", "replace", "dev", self.name, *shape.split())

    def fail(self) -> None:
        self.power_off()
        self.set_link("master br0")

    def wipe(self) -> None:
        shutil.rmtree(self.data)

    def reinstall(self) -> None:
        self.wipe()
        shutil.rmtree(self.directory / "tls")
        self.config.unlink()


class OperatedSite:
    """Three members, or two and a witness, and a spare machine."""

    def __init__(self, directory: Path, program: Path, disk_mib: int, witness: bool) -> None:
        network = Network(["n1", "n2", "n3", "witness" if witness else "n4"])
        network.make()
        self.directory, self.network = directory, network
        names = [name for name in network.names if name != "witness"]
        self.machines = [Server(directory, name, program, network, disk_mib) for name in names]
        self.witness = Witness.on(network, "witness", directory, program) if witness else None
        self.members: list[Server] = []

    def spare(self) -> Server:
        return next(one for one in self.machines if one not in self.members)

    def running(self) -> list[Server]:
        return [one for one in self.members if not one.killed]

    def ask(self, *words: str, good: tuple[int, ...] = (0,), until=lambda output: True) -> str:
        """Runs a command on any member, and repeats it until it succeeds with such an output."""
        attempts = []

        def succeeds() -> bool:
            for member in self.members:
                assert member.killed or member.is_alive(), f"{member} has ended by itself"
            asked = random.choice(self.running())
            attempts.append(done := asked.cli(*words, "--config", asked.config, deadline=PATIENCE))
            return done.returncode in good and until(done.stdout)

        assert wait_until(succeeds, PATIENCE * TIMEOUT_FACTOR, 0.2), attempts[-1]
        return attempts[-1].stdout

    def wait_until_it_may_go(self, machine: Server) -> None:
        self.ask("member", "can-stop", machine.name, "--wipe", "--wait")

    def wait_for_the_list(self) -> None:
        """Waits until `member list` shows exactly the intended members, and all of them vote."""

        def is_as_intended(output: str) -> bool:
            votes = {one["name"]: one["role"] != "learner" for one in json.loads(output)}
            return votes == {one.name: True for one in self.members}

        self.ask("member", "list", "--json", until=is_as_intended)

    def found(self, *options: str) -> None:
        """Creates a cluster. The options are for `init`."""
        first, *others = self.machines[:-1]
        first.cli("init", "--cluster", "test", *first.place(), *options, check=True)
        self.members = [first.configure().start(ready=False)]
        for machine in others:
            self.add(machine)
        self.wait_for_the_list()
        self.add_new_witness()

    def add_new_witness(self) -> None:
        if self.witness:
            self.witness.stop()
            shutil.rmtree(self.witness.data, ignore_errors=True)
            self.witness.start()
            self.ask("member", "add-witness", self.witness.address, "--token", self.witness.token)

    def add(self, machine: Server) -> None:
        token = self.ask("token", "create").strip()
        machine.join(token, *self.members, check=True, replace=machine.config.exists())
        self.members.append(machine.start(ready=False))

    def remove(self, machine: Server) -> None:
        self.members.remove(machine)
        # The member is unknown if the answer to an earlier attempt was lost.
        self.ask("member", "remove", machine.name, good=(0, NO_INPUT))
