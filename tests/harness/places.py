"""Simulates three machines on which the program has its default paths, so that the manual's commands run unchanged.

Namespaces give each machine its own directories and network.
"""

import os
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from harness.isolation import MS_BIND, enter_own_root, mount
from harness.machine import Machine
from harness.network import Network
from harness.processes import die_with_parent, run, spawn
from harness.programs import PROGRAM, find_litefs

# The manual's paths. Each machine has its own directory there.
OWN = [
    "/etc/litefs-py",
    "/var/lib/litefs-py",
    "/var/lib/litefs-py-apps",
    "/run/litefs-py",
    "/litefs",
    "/backup",
    "/var/lib/app",
    "/var/lib/litefs",
    "/tmp/cluster",
]
# A network share: all machines have the same directory there.
SHARE = "/mnt/backup"


class Place(Machine):
    """A machine with a mount namespace of its own, which is held by a process that sleeps."""

    def __init__(self, name, directory, network):
        super().__init__(directory, name, "litefs-py", network)
        self.options, self.socket = [], self.directory / "run/litefs-py/api.sock"
        for own in (*OWN, "/work"):
            (self.directory / own.lstrip("/")).mkdir(parents=True)
        (directory / "share").mkdir(exist_ok=True)
        for name in ("bin", "root"):
            (self.directory / name).mkdir()
        (self.directory / "bin" / "litefs-py").symlink_to(PROGRAM.resolve())
        if litefs := find_litefs()[0]:
            (self.directory / "bin" / "litefs").symlink_to(litefs)
        binds = {own: f"{self.directory}{own}" for own in OWN}
        binds |= {SHARE: directory / "share", "/usr/local/sbin": self.directory / "bin"}

        def enter():
            die_with_parent()
            enter_own_root(self.directory / "root", [*OWN, SHARE])
            for path, source in binds.items():
                mount(source, path, None, MS_BIND)

        self.holder = subprocess.Popen(
            [*self.inside, "sh", "-c", "echo ready && exec sleep infinity"],
            stdout=subprocess.PIPE,
            preexec_fn=enter,
        )
        assert self.holder.stdout.readline() == b"ready\n"
        self.inside = ["nsenter", "-t", str(self.holder.pid), "-m", "-n"]

    def sh(self, text, deadline=60):
        """Runs shell commands in an empty directory outside the checkout."""
        command = f"cd {self.directory}/work\n{text}"
        return run(*self.inside, "sh", "-ec", command, deadline=deadline)

    def begin(self, text):
        """Starts a command that runs until it is stopped."""
        script = f"cd {self.directory}/work; exec {text.strip()}"
        return spawn(*self.inside, "sh", "-ec", script, log=self.directory / "log")

    def renew(self):
        """Makes it a machine on which nothing was ever installed."""
        self.stop()
        # The node has made its bare mount point immutable.
        run("chattr", "-i", self.directory / "litefs", check=False)
        for own in OWN:
            for path in (self.directory / own.lstrip("/")).iterdir():
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    def clear(self):
        try:
            self.stop()
        finally:
            self.holder.kill()
            self.holder.wait(30)
            run("chattr", "-i", self.directory / "litefs", check=False)


@contextmanager
def three_places(directory):
    """Yields the machines by name, and removes them and their network at the end."""
    if os.geteuid() != 0 or not shutil.which("curl"):
        pytest.skip("needs root and curl")
    network = Network(["n1", "n2", "n3"], f"places-{os.getpid()}-", "10.0.0")
    made = []
    try:
        network.make()
        for name in network.names:
            made.append(Place(name, directory, network))
        yield {place.name: place for place in made}
    finally:
        for place in made:
            place.clear()
        network.clear()
