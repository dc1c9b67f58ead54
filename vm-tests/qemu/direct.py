"""A guest that resembles a machine of a NixOS test, but has Debian and the package. QEMU boots its kernel directly, and
agent.py runs its commands.

The sizes are those of nixos/modules/virtualisation/qemu-vm.nix in nixpkgs. The settings are those of
nixos/modules/testing/test-instrumentation.nix there, and of our nixos/modules/node.nix."""

import json
import re
import shutil
import socket
import subprocess
import time
import uuid
from pathlib import Path

from nspawn.machine import TIMEOUT_FACTOR

from . import guest
from .guest import ACCELERATOR, WAY_IN, Guest, quiet

MEMORY_MIB = 1024
# NixOS has its programs elsewhere, so the disk has this size in addition to ours.
DISK_MIB = 1024
PARAMETERS = [
    "console=ttyS0", "panic=1", "sysctl.vm.panic_on_oom=2", "sysctl.kernel.hung_task_timeout_secs=600",
    "fuse.enable_uring=1",
    # These only shorten the boot and the system calls.
    "loglevel=5", "mitigations=off", "cryptomgr.notests", "lsm=landlock,yama", "audit=0",
]  # fmt: skip
if ACCELERATOR == "tcg":
    # QEMU finds translated code by its address, so it would translate a program anew at each start.
    PARAMETERS.append("norandmaps")
# An emulated guest is slow, and would miss the deadlines of Raft and of systemd's watchdog. So its clock is slowed
# by the factor that also multiplies the scenario's deadlines.
SLOWDOWN = 1 if ACCELERATOR == "kvm" else TIMEOUT_FACTOR
# The slow clocks agree with the real one at this time.
BEGAN = time.time()
FILES = {
    "etc/modules-load.d/fuse.conf": "fuse\n",
    # Debian lowers systemd's limit for core dumps, and NixOS does not.
    "etc/systemd/system.conf.d/tests.conf": (
        "[Manager]\nShowStatus=no\nDefaultTimeoutStartSec=300\nDefaultLimitCORE=infinity\n"
    ),
    "etc/systemd/system/litefs-py.service.d/nixos.conf": "[Service]\nRestartMode=direct\n",
    "etc/systemd/system/agent.service": (
        "[Service]\nExecStart=/usr/bin/python3 -I -S /usr/local/lib/agent.py\nStandardOutput=file:/dev/console\n"
        "[Install]\nWantedBy=multi-user.target\n"
    ),
}
# /tmp is on the disk, as on NixOS. The other units would only prolong the boot.
MASKED = [
    "tmp.mount", "getty.target", "timers.target", "ldconfig.service", "modprobe@.service", "kmod-static-nodes.service",
    "dev-hugepages.mount", "dev-mqueue.mount", "sys-kernel-config.mount", "sys-kernel-debug.mount",
    "sys-kernel-tracing.mount", "proc-sys-fs-binfmt_misc.automount", "systemd-binfmt.service",
    "systemd-journal-catalog-update.service", "systemd-logind.service", "systemd-machine-id-commit.service",
    "systemd-random-seed.service", "systemd-remount-fs.service", "systemd-tmpfiles-setup-dev.service",
    "systemd-tmpfiles-setup-dev-early.service", "systemd-update-done.service", "systemd-user-sessions.service",
]  # fmt: skip
# The exit code of a command whose guest has ended, as with SSH.
DISCONNECTED = 255


def missing() -> str | None:
    """Returns the reason why no such guest can be started, or nothing."""
    return guest.missing({"mmdebstrap": "mmdebstrap", "depmod": "kmod", "mkfs.ext4": "e2fsprogs"})


def clock_parameters() -> list[str]:
    """An emulated processor has the host's time stamp counter. A kernel that is told a higher frequency counts slower
    (tsc_early_khz in Documentation/admin-guide/kernel-parameters.txt)."""
    epoch = f"epoch={int(BEGAN + (time.time() - BEGAN) / SLOWDOWN)}"
    if SLOWDOWN == 1:
        return [epoch, "clocksource=acpi_pm"]
    # On x86-64, BogoMIPS is twice the counter's frequency in MHz.
    bogomips = re.search(r"bogomips\s*: ([\d.]+)", Path("/proc/cpuinfo").read_text())[1]
    khz = int(float(bogomips) * 500 * SLOWDOWN)
    return [epoch, "clocksource=tsc", "tsc=reliable", f"tsc_early_khz={khz}", "no_timer_check"]


class DirectGuest(Guest):
    def __init__(self, kernel: Path, lower: str, *arguments):
        """`kernel` is the directory of kernel.py, and `lower` has the layers of the system."""
        super().__init__(*arguments)
        self.kernel = kernel
        # The disk is made of this directory at the first start.
        self.root = self.directory / "root"
        upper, work = self.directory / "upper", self.directory / "work"
        for made in (self.root, upper, work):
            made.mkdir()
        options = f"lowerdir={lower},upperdir={upper},workdir={work}"
        quiet("mount", "-t", "overlay", "none", "-o", options, self.root)
        self.configure()
        # The connection to the agent, the incomplete line from it, and the number of the last request.
        self.agent, self.received, self.requests = None, b"", 0

    def configure(self) -> None:
        own = {
            "etc/hosts": self.hosts,
            "etc/hostname": f"{self.name}\n",
            "etc/machine-id": f"{uuid.uuid4().hex}\n",
            "usr/local/lib/agent.py": Path(__file__).with_name("agent.py").read_text(),
        }
        for name, text in (FILES | own).items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
        shutil.rmtree(self.root / "usr/lib/systemd/system-generators")
        quiet("systemctl", f"--root={self.root}", "enable", "agent")
        quiet("systemctl", f"--root={self.root}", "mask", *MASKED)

    def make_disk(self) -> None:
        used_mib = int(quiet("du", "-sm", self.root).split()[0])
        quiet("mkfs.ext4", "-q", "-d", self.root, self.disk, f"{used_mib + DISK_MIB}M")

    def start(self):
        if self.process is not None:
            raise OSError(f"{self.name} has ended by itself: see its console")
        if not self.disk.exists():
            self.make_disk()
        shared = self.directory.parent / "shared"
        shared.mkdir(exist_ok=True)
        parameters = [*PARAMETERS, *clock_parameters(), f"address={self.cable.address}"]
        self.agent, theirs = socket.socketpair()
        self.received = b""
        # A power cut ends QEMU but not the host, so the host need not sync.
        disk = f"file={self.disk},if=virtio,format=raw,cache=unsafe,werror=report"
        with theirs:
            self.launch(
                "-m", str(MEMORY_MIB), "-nodefaults", "-no-reboot", "-drive", disk,
                "-kernel", self.kernel / "vmlinuz", "-initrd", self.kernel / "initrd", "-append", " ".join(parameters),
                "-device", f"virtio-net-pci,netdev=cable,mac={self.mac(1)},romfile=",
                "-chardev", f"socket,id=agent,fd={theirs.fileno()}",
                "-device", "virtio-serial", "-device", "virtserialport,chardev=agent",
                "-virtfs", f"local,path={shared},security_model=none,mount_tag=shared",
                "-virtfs", f"local,path={self.kernel / 'modules'},security_model=none,mount_tag=modules,readonly=on",
                pass_fds=[theirs.fileno()],
            )  # fmt: skip

    def answer(self, number: int, timeout: float) -> dict:
        """Waits for the agent's answer to this request, and drops those that came too late for earlier ones."""
        self.agent.settimeout(timeout)
        while True:
            while b"\n" not in self.received:
                if not (more := self.agent.recv(1 << 16)):
                    raise ConnectionResetError(f"{self.name} has ended")
                self.received += more
            line, _, self.received = self.received.partition(b"\n")
            if (answer := json.loads(line))["number"] == number:
                return answer

    def find_init(self):
        """Checks whether the agent has sent its greeting."""
        if self.init is None:
            try:
                self.init = self.answer(0, 5)
            except OSError:
                return None
        return self.init

    def run(self, command, timeout):
        self.requests += 1
        request = {"number": self.requests, "command": command, "timeout": timeout / SLOWDOWN}
        try:
            self.agent.sendall(json.dumps(request).encode() + b"\n")
            answer = self.answer(self.requests, timeout + WAY_IN)
        except ConnectionError:
            return DISCONNECTED, ""
        except TimeoutError:
            raise subprocess.TimeoutExpired(command, timeout) from None
        if answer["code"] is None:
            raise subprocess.TimeoutExpired(command, timeout)
        return answer["code"], answer["output"]

    def clear(self):
        super().clear()
        quiet("umount", self.root)
        shutil.rmtree(self.directory)
