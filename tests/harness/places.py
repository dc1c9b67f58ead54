"""Simulates three machines on which the program has its default paths, so that the manual's commands run unchanged.

Namespaces give each machine its own directories and network.
"""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

from harness.isolation import MS_BIND, enter_own_root, mount
from harness.network import Network
from harness.processes import die_with_parent, run, spawn, wait_for
from harness.programs import PROGRAM

# The manual's paths. Each machine has its own folder there.
OWN = [
    "/etc/litefs-py",
    "/var/lib/litefs-py",
    "/run/litefs-py",
    "/litefs",
    "/backup",
    "/var/lib/app",
    "/var/lib/litefs",
    "/tmp/cluster",
]
# A network share: all machines have the same folder there.
SHARE = "/mnt/backup"


class Place:
    """A machine: a network and a mount namespace, held by a process that sleeps."""

    def __init__(self, name, folder, network):
        self.name, self.folder = name, folder / name
        self.address = network.address(name)
        self.node = None
        for own in (*OWN, "/work"):
            (self.folder / own.lstrip("/")).mkdir(parents=True)
        (folder / "share").mkdir(exist_ok=True)
        for name in ("bin", "root"):
            (self.folder / name).mkdir()
        (self.folder / "bin" / "litefs-py").symlink_to(PROGRAM.resolve())
        binds = {own: f"{self.folder}{own}" for own in OWN}
        binds |= {SHARE: folder / "share", "/usr/local/sbin": self.folder / "bin"}

        def enter():
            die_with_parent()
            enter_own_root(self.folder / "root", [*OWN, SHARE])
            for path, source in binds.items():
                mount(source, path, None, MS_BIND)

        self.holder = subprocess.Popen(
            [*network.inside(self.name), "sh", "-c", "echo ready && exec sleep infinity"],
            stdout=subprocess.PIPE,
            preexec_fn=enter,
        )
        assert self.holder.stdout.readline() == b"ready\n"

    def command(self, *command):
        return ["nsenter", "-t", str(self.holder.pid), "-m", "-n", *command]

    def sh(self, text, deadline=60):
        """Runs shell commands in an empty directory outside the checkout."""
        command = f"cd {self.folder}/work\n{text}"
        return run(*self.command("sh", "-ec", command), deadline=deadline)

    def begin(self, text):
        """Starts a command that runs until it is stopped."""
        script = f"cd {self.folder}/work; exec {text.strip()}"
        return spawn(*self.command("sh", "-ec", script), log=self.folder / "log")

    def start(self, text="litefs-py node"):
        self.node = self.begin(text)
        wait_for(self.is_ready, 60, f"{self.name}: {self.log()}")

    def log(self):
        return (self.folder / "log").read_text()[-2000:]

    def is_ready(self):
        assert self.node.poll() is None, self.log()
        asked = self.command(
            "curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", "127.0.0.1:8008/readiness"
        )
        return run(*asked, check=False).stdout == "200"

    def stop(self):
        """Stops the node, and returns its exit code."""
        node, self.node = self.node, None
        if node is None:
            return 0
        node.send_signal(signal.SIGTERM)
        return node.wait(60)

    def renew(self):
        """Makes it a machine on which nothing was ever installed."""
        self.stop()
        # The node has made its bare mount point immutable.
        run("chattr", "-i", self.folder / "litefs", check=False)
        for own in OWN:
            for path in (self.folder / own.lstrip("/")).iterdir():
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    def clear(self):
        try:
            self.stop()
        finally:
            self.holder.kill()
            self.holder.wait(30)
            run("chattr", "-i", self.folder / "litefs", check=False)


@contextmanager
def three_places(folder):
    """Yields the machines by name, and removes them and their network at the end."""
    if os.geteuid() != 0 or not shutil.which("curl"):
        pytest.skip("needs root and curl")
    network = Network(["n1", "n2", "n3"], f"places-{os.getpid()}-", "10.0.0")
    made = []
    try:
        network.make()
        for name in network.names:
            made.append(Place(name, folder, network))
        yield {place.name: place for place in made}
    finally:
        for place in made:
            place.clear()
        network.clear()
