"""A guest that boots the disk image of `make qcow2`. eth0 is the way in, by SSH; eth1 the network between the machines.
Cloud-init finds who it is on a second disk (NoCloud).

After `build`, it resembles a physical machine instead. It has one card, and gets nothing but the seed that is inserted."""

import shlex
import subprocess
from pathlib import Path

from nspawn import network

from . import guest
from .guest import WAY_IN, Guest, quiet

# The image has 7 GiB: it grows at the first boot.
DISK = "10G"
MEMORY = "2048"
# Debian's ovmf. Without it a machine starts by its BIOS.
UEFI = "/usr/share/ovmf/OVMF.fd"
# QEMU's devices for each kind of system disk.
DISKS = {
    "virtio": "virtio-blk-pci",
    "sata": "ide-hd,bus=ide.0",
    "nvme": "nvme,serial=1",
    "usb": "usb-storage",
}
SEED_DRIVES = {"cd": "ide-cd,bus=ide.1", "usb": "usb-storage,removable=on"}
# The address from which SSH reaches a guest with only one card.
OWN_ADDRESS = "192.168.1.254/24"


def missing(image):
    """Returns the reason why no such guest can be started, or nothing."""
    packages = {"qemu-img": "qemu-utils", "ssh-keygen": "openssh-client", "mcopy": "mtools"}
    if reason := guest.missing(packages):
        return reason
    if not Path(UEFI).exists():
        return f"there is no {UEFI} (Debian: ovmf)"
    if image is None or not image.exists():
        return "there is no disk image: make qcow2, or make torture PART=old-kernel"
    return None


class ImageGuest(Guest):
    def __init__(self, image, *arguments):
        super().__init__(*arguments)
        self.port = 2200 + self.number
        self.key = self.directory / "key"
        quiet("qemu-img", "create", "-f", "qcow2", "-b", image, "-F", "qcow2", self.disk, DISK)
        quiet("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key)
        # The content of /etc/litefs-py/first-boot. With None, the file does not exist.
        self.first_boot = None
        self.firmware = []
        # The kind of the system disk and the model of the card, after `build`.
        self.hardware = None
        # The file and the kind of drive, after `insert`.
        self.seed = None
        self.host = "127.0.0.1"

    def by_uefi(self):
        """Boots by UEFI from the next start on."""
        self.firmware = ["-bios", UEFI]

    def build(self, disk: str, card: str, key: Path) -> None:
        """Gives it this hardware from the next start on. `key` is the private SSH key that goes with its seed."""
        self.hardware, self.key = (disk, card), key
        self.host, self.port = self.cable.address, 22
        network.ip("address", "replace", OWN_ADDRESS, "dev", network.BRIDGE)

    def insert(self, seed: Path, drive: str) -> None:
        """Inserts a seed. Only a USB stick can be plugged into a running guest."""
        self.seed = (seed, drive)
        if self.is_up():
            backend, device = self.seed_drive()
            self.monitor(f"drive_add 0 {backend}")
            self.monitor(f"device_add {device}")

    def remove_seed(self) -> None:
        """It has no seed from the next start on."""
        self.seed = None

    def seed_drive(self) -> tuple[str, str]:
        file, drive = self.seed
        backend = f"file={file},if=none,id=seed,format=raw,readonly=on"
        return backend, f"{SEED_DRIVES[drive]},drive=seed"

    def user_data(self):
        key = self.key.with_suffix(".pub").read_text().strip()
        files = [("/root/hosts", "0644", self.hosts)]
        if self.first_boot:
            files.append(("/etc/litefs-py/first-boot", "0600", self.first_boot))
        lines = ["#cloud-config", "disable_root: false", "users:", "  - name: root"]
        lines += [f"    ssh_authorized_keys: ['{key}']", "write_files:"]
        for path, mode, text in files:
            lines += [f"  - path: {path}", f"    permissions: '{mode}'", "    content: |"]
            lines += [f"      {line}" for line in text.splitlines()]
        return "\n".join([*lines, "runcmd: ['cat /root/hosts >> /etc/hosts']"]) + "\n"

    def network(self):
        mac = self.mac
        return f"""version: 2
ethernets:
  eth0: {{match: {{macaddress: "{mac(0)}"}}, set-name: eth0, dhcp4: true}}
  eth1: {{match: {{macaddress: "{mac(1)}"}}, set-name: eth1, addresses: [{self.cable.address}/24]}}
"""

    def write_seed(self):
        """Writes the cloud-init data that a cloud would provide."""
        seed = self.directory / "seed"
        seed.unlink(missing_ok=True)
        quiet("mkfs.vfat", "-C", "-n", "CIDATA", seed, "1024")
        told = {
            "user-data": self.user_data(),
            "meta-data": f"instance-id: {self.name}\nlocal-hostname: {self.name}\n",
            "network-config": self.network(),
        }
        for name, text in told.items():
            (self.directory / name).write_text(text)
            quiet("mcopy", "-i", seed, self.directory / name, f"::{name}")
        return seed

    def cloud_devices(self) -> list[str]:
        way_in = f"user,id=in,restrict=on,hostfwd=tcp:127.0.0.1:{self.port}-:22"
        return [
            "-device", f"{DISKS['virtio']},drive=system,bootindex=0",
            "-drive", f"file={self.write_seed()},if=virtio,format=raw,readonly=on",
            "-netdev", way_in, "-device", f"virtio-net-pci,netdev=in,mac={self.mac(0)}",
            "-device", f"virtio-net-pci,netdev=cable,mac={self.mac(1)}",
            "-device", "virtio-rng-pci",
        ]  # fmt: skip

    def physical_devices(self) -> list[str]:
        disk, card = self.hardware
        devices = [
            "-device", "qemu-xhci",
            "-device", f"{DISKS[disk]},drive=system,bootindex=0",
            "-device", f"{card},netdev=cable,mac={self.mac(1)},romfile=",
        ]  # fmt: skip
        if self.seed:
            backend, device = self.seed_drive()
            devices += ["-drive", backend, "-device", device]
        return devices

    def start(self):
        devices = self.physical_devices() if self.hardware else self.cloud_devices()
        system = f"file={self.disk},if=none,id=system,format=qcow2"
        self.launch("-m", MEMORY, *self.firmware, "-drive", system, *devices)

    def find_init(self):
        """Checks whether the guest accepts an SSH login."""
        if self.init is None and self.is_up():
            self.init = "ssh" if self.run("true", 5)[0] == 0 else None
        return self.init

    def run(self, command, timeout):
        """(exit code, standard output) of a command of bash inside."""
        process = subprocess.run(
            [
                "ssh", "-F", "none", "-i", str(self.key), "-p", str(self.port), "-o", "BatchMode=yes",
                "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-o", "LogLevel=ERROR",
                "-o", f"ConnectTimeout={WAY_IN}", f"root@{self.host}", f"bash -c {shlex.quote(command)}",
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self.log,
            text=True,
            errors="replace",
            timeout=timeout + WAY_IN,
        )  # fmt: skip
        return process.returncode, process.stdout
