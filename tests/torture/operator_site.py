"""Machines with small disks and links that can be slow, and the manual's single steps on them."""

import json
import random
import shutil
from functools import partial
from pathlib import Path

from harness.exit_codes import NO_INPUT
from harness.machine import Machine
from harness.processes import TIMEOUT_FACTOR, wait_until
from harness.site import Site
from harness.small_disk import SmallDisk

# Whatever the manual says to wait for has to happen within this many seconds.
PATIENCE = 120


class OperatedSite(Site):
    """Three members, or two and a witness, and a spare machine."""

    def __init__(self, directory: Path, program: Path, disk_mib: int, witness: bool) -> None:
        names = ["n1", "n2", "n3", "witness" if witness else "n4"]
        super().__init__(directory, program, witness, partial(SmallDisk, mib=disk_mib), names)
        self.network.make()
        self.members: list[Machine] = []

    def spare(self) -> Machine:
        return next(one for one in self.nodes if one not in self.members)

    def running(self) -> list[Machine]:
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

    def wait_until_it_may_go(self, machine: Machine) -> None:
        self.ask("member", "can-stop", machine.name, "--wipe", "--wait")

    def wait_for_the_list(self) -> None:
        """Waits until `member list` shows exactly the intended members, and all of them vote."""

        def is_as_intended(output: str) -> bool:
            votes = {one["name"]: one["role"] != "learner" for one in json.loads(output)}
            return votes == {one.name: True for one in self.members}

        self.ask("member", "list", "--json", until=is_as_intended)

    def found(self, *options: str) -> None:
        """Creates a cluster. The options are for `init`."""
        first, *others = self.nodes[:-1]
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

    def add(self, machine: Machine) -> None:
        token = self.ask("token", "create").strip()
        machine.join(token, *self.members, check=True, replace=machine.config.exists())
        self.members.append(machine.start(ready=False))

    def remove(self, machine: Machine) -> None:
        self.members.remove(machine)
        # The member is unknown if the answer to an earlier attempt was lost.
        self.ask("member", "remove", machine.name, good=(0, NO_INPUT))
