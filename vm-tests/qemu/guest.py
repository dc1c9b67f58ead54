"""One machine of QEMU: the same to a scenario as a container (nspawn/container.py). Its subclasses say what it boots, and
how commands get into it."""

import os
import shlex
import shutil
import socket
import subprocess
from abc import ABC, abstractmethod
from pathlib import Path

from nspawn import network
from nspawn.container import Container
from nspawn.machine import TIMEOUT_FACTOR
from nspawn.place import CGROUPS, remove_tree

# The time allowed for the connection of a command, in addition to the command itself.
WAY_IN = 30


def has_kvm() -> bool:
    """A /dev/kvm without the processor's support, such as that of PVM, boots only kernels that are made for it."""
    if chosen := os.environ.get("LITEFS_PY_TEST_KVM"):
        return chosen == "1"
    flags = set(Path("/proc/cpuinfo").read_text().split())
    return os.access("/dev/kvm", os.R_OK | os.W_OK) and bool(flags & {"vmx", "svm"})


ACCELERATOR = "kvm" if has_kvm() else "tcg"
# Programs choose instructions of a newer processor that are slow to emulate.
PROCESSOR = "max" if ACCELERATOR == "kvm" else "qemu64,+rdrand"


def missing(packages: dict[str, str]) -> str | None:
    """Returns the reason why no guest can be started, or nothing. `packages` has Debian's for each further program."""
    for program, package in {"qemu-system-x86_64": "qemu-system-x86", **packages}.items():
        if not shutil.which(program, path=with_sbin()["PATH"]):
            return f"there is no {program} (Debian: {package})"
    if not Path("/dev/net/tun").exists():
        return "there is no /dev/net/tun"
    return None


def quiet(*command, **options) -> str:
    """Returns the output of a program, and shows its messages only if it fails."""
    words = [str(part) for part in command]
    done = subprocess.run(words, capture_output=True, text=True, env=with_sbin(), **options)
    if done.returncode:
        raise OSError(f"{shlex.join(words)} failed: {done.stderr[-2000:]}")
    return done.stdout


class Guest(ABC):
    # This allows for emulation on a busy machine.
    BOOT = 900
    # The pause between two tries, as in the NixOS test driver.
    PAUSE = 1

    def __init__(self, name, number, directory, cable, hosts, group, log):
        self.name, self.number, self.directory = name, number, Path(directory)
        self.cable, self.hosts, self.log = cable, hosts, log
        self.group = CGROUPS / group / name
        self.group.mkdir(parents=True)
        self.directory.mkdir(parents=True)
        self.disk = self.directory / "disk"
        self.process, self.init = None, None

    @abstractmethod
    def start(self):
        """Calls `launch` with what the guest boots."""

    @abstractmethod
    def find_init(self):
        """Returns something, and keeps it in `init`, once the guest takes commands."""

    @abstractmethod
    def run(self, command, timeout):
        """(exit code, standard output) of a command of bash inside."""

    def mac(self, card):
        return f"52:54:00:12:{card:02x}:{self.number:02x}"

    def launch(self, *options, pass_fds=()):
        """Starts QEMU. The options can connect a card to the backend `cable`."""
        cable = f"tap,id=cable,ifname={self.cable.outer},script=no,downscript=no"
        self.process = subprocess.Popen(
            [
                "qemu-system-x86_64", "-name", self.name, "-machine", "q35", "-accel", ACCELERATOR, "-cpu", PROCESSOR,
                "-vga", "none", "-display", "none", "-monitor", f"unix:{self.directory / 'monitor'},server,nowait",
                "-chardev", f"file,id=console,path={self.log.name},append=on", "-serial", "chardev:console",
                "-netdev", cable, *options,
            ],
            stdin=subprocess.DEVNULL,
            stdout=self.log,
            stderr=self.log,
            pass_fds=pass_fds,
            preexec_fn=Container.join(self.group),
        )  # fmt: skip
        self.init = None

    def is_up(self):
        return self.process is not None and self.process.poll() is None

    def monitor(self, command):
        """Sends a command to QEMU's monitor."""
        with socket.socket(socket.AF_UNIX) as line:
            line.settimeout(10 * TIMEOUT_FACTOR)
            line.connect(str(self.directory / "monitor"))
            self.prompt(line)
            line.sendall(f"{command}\n".encode())
            return self.prompt(line)

    @staticmethod
    def prompt(line):
        told = b""
        while not told.rstrip().endswith(b"(qemu)"):
            if not (more := line.recv(4096)):
                raise ConnectionResetError("QEMU has closed its monitor: see the guest's console")
            told += more
        return told.decode(errors="replace")

    def freeze(self, frozen):
        self.monitor("stop" if frozen else "cont")

    def kill(self):
        """Its memory is gone, with all that it had not synced."""
        self.process.kill()
        self.wait(30)

    def wait(self, timeout):
        self.process.wait(timeout)
        self.process, self.init = None, None

    def journal(self):
        """Returns the journal of a running guest, or else its console output."""
        if not self.is_up():
            return "it is off; see its console\n"
        try:
            return self.run("journalctl --no-pager -o short-precise", 60 * TIMEOUT_FACTOR)[1]
        except subprocess.TimeoutExpired:
            return "it does not answer; see its console\n"

    def copy(self, source, target):
        target.write_text(self.run(f"cat {shlex.quote(str(source))}", 60)[1])

    def console(self):
        if not self.is_up():
            raise OSError(f"{self.name} is off: see its console")
        return Path(self.log.name).read_text(errors="replace")

    def clear(self):
        if self.is_up():
            self.kill()
        self.log.close()
        remove_tree(self.group)


class TapCable(network.Cable):
    """From the bridge to a guest's eth1."""

    def lay(self, name):
        network.ip("tuntap", "add", self.outer, "mode", "tap")
        network.ip("link", "set", self.outer, "master", network.BRIDGE, "up")


def with_sbin():
    return {**os.environ, "PATH": f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"}
