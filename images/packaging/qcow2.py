#!/usr/bin/env python3
"""Makes a machine's disk of the Debian package: target/packages/litefs-py_VERSION_ARCH.qcow2.

    images/packaging/qcow2.py [--package FILE]     default: the newest in target/packages
    images/packaging/qcow2.py --debian 12          for the tests: target/qcow2/debian12.qcow2, with Linux 6.1

Debian by mmdebstrap, with the package and what is in images/debian and images/machine; GRUB for BIOS and for
UEFI. No loop device and no mount: the file system is made of a directory. Wants root (for the files' owners),
mmdebstrap, e2fsprogs, fdisk, mtools, dosfstools, GRUB's images (grub-pc-bin, grub-efi-amd64-bin, grub-common),
qemu-utils; x86-64.
Standard library only.
"""

import argparse
import hashlib
import os
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path

from common import BUILT, LEVEL, ROOT, architecture, made_whole, named, newest, time_of_the_source

FILES = ROOT / "images" / "debian"
# NixOS machines have these programs too (images/appliance.nix).
PROGRAMS = ROOT / "images" / "machine"
# The Debian base is cached, so that another package needs no new download.
KEPT = ROOT / "target" / "qcow2"
SUITES = {"12": "bookworm", "13": "trixie"}
SHIPPED = "13"
INCLUDED = [
    "systemd", "systemd-sysv", "systemd-resolved", "systemd-timesyncd", "dbus", "udev", "kmod", "initramfs-tools", "zstd",
    "cloud-init", "cloud-guest-utils", "fdisk", "e2fsprogs", "openssh-server", "sudo", "nftables", "iproute2",
    "iputils-ping", "netbase", "fuse3", "tzdata", "ca-certificates", "curl", "sqlite3", "less", "nano",
]  # fmt: skip
# A backup's directory is usually on a NAS.
NETWORK_FILE_SYSTEMS = ["nfs-common", "cifs-utils"]
# The cloud kernel has no drivers for USB or for physical network cards. The firmware is that of wired cards.
HARDWARE = [
    "linux-image-amd64", "firmware-realtek", "firmware-bnx2", "firmware-bnx2x", "firmware-intel-misc",
    "firmware-misc-nonfree", "intel-microcode", "amd64-microcode",
]  # fmt: skip
DOCKER = ["docker.io", "docker-cli", "docker-compose", "docker-buildx", "apparmor", "xz-utils"]
# The image of Debian 12 only runs in QEMU, for the sake of its kernel. Its package systemd includes systemd-repart.
PACKAGES = {
    "12": [*INCLUDED, "linux-image-cloud-amd64"],
    "13": [*INCLUDED, "systemd-repart", *HARDWARE, *DOCKER, *NETWORK_FILE_SYSTEMS],
}
# The image is made from these sources, and keeps them for `apt upgrade`.
SOURCES = [
    "deb http://deb.debian.org/debian {suite} main non-free-firmware",
    "deb http://deb.debian.org/debian {suite}-updates main non-free-firmware",
    "deb http://deb.debian.org/debian-security {suite}-security main non-free-firmware",
]
ENABLED = [
    "systemd-networkd.service", "systemd-resolved.service", "nftables.service", "litefs-py-first-boot.service",
    "litefs-py-console.timer", "litefs-py-apps.service",
]  # fmt: skip
# These files identify a machine, so the image lacks them. Each is created at the first boot.
IDENTITY = [
    "etc/ssh/ssh_host_*",
    "etc/hostname",
    "var/lib/dbus/machine-id",
    "var/lib/systemd/random-seed",
]
UNUSED = [
    "var/lib/apt/lists/*",
    "var/cache/apt/*",
    "var/log/*.log",
    "var/log/apt/*",
    "usr/share/doc-base/*",
]
LABEL = "litefs-py"

SECTOR = 512
MIB = 1 << 20
# The first partition is GRUB's for BIOS, the second is for UEFI, and the last grows with the disk. The whole fits a
# medium that is sold as 8 GB.
BIOS, ESP, FILE_SYSTEM, SIZE = 1 * MIB, 2 * MIB, 18 * MIB, 7168 * MIB
MODULES = [
    "part_gpt",
    "ext2",
    "search",
    "search_label",
    "normal",
    "linux",
    "configfile",
    "serial",
    "echo",
    "test",
]
# Two offsets in boot.img: the sector at which GRUB begins, and the boot drive check that grub-install removes for a
# hard disk. The last offset is in the first sector of core.img, and locates the rest of that image.
KERNEL_SECTOR, DRIVE_CHECK, REST = 0x5C, 0x66, SECTOR - 12


def run(*command, **options):
    subprocess.run([str(part) for part in command], check=True, **options)


def quiet(*command, **options):
    """Runs a command, and shows its output only if it fails."""
    done = subprocess.run(
        [str(part) for part in command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        **options,
    )
    if done.returncode:
        raise SystemExit(f"{command[0]} failed ({done.returncode}): {done.stdout[-2000:]}")
    return done.stdout


def debian(release):
    """Creates a Debian with everything except the package."""
    suite, packages = SUITES[release], PACKAGES[release]
    sources = [line.format(suite=suite) for line in SOURCES]
    kind = hashlib.sha256(f"{sources} {packages}".encode()).hexdigest()[:12]
    directory = KEPT / f"{suite}-{kind}"
    if not directory.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        print(f"making a Debian in {named(directory)}, once; some minutes", flush=True)
        new = directory.with_suffix(".new")
        shutil.rmtree(new, ignore_errors=True)
        quiet(
            "mmdebstrap", "--variant=minbase", f"--include={','.join(packages)}",
            "--aptopt=APT::Install-Recommends false", suite, new, *sources,
        )  # fmt: skip
        new.rename(directory)
    return directory


def fill(tree, package, release):
    """Adds the package and our files, and removes everything that identifies one machine."""
    run("cp", "-a", f"{debian(release)}/.", tree)
    inside = tree / "root" / package.name
    shutil.copyfile(package, inside)
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive"}
    quiet("chroot", tree, "dpkg", "--install", f"/root/{package.name}", env=environment)
    # A copy of the package is kept, so that an upgrade can be rolled back.
    kept = tree / "var/lib/litefs-py-packages"
    kept.mkdir()
    inside.rename(kept / package.name)
    placed = [(source, source.relative_to(FILES)) for source in sorted(FILES.rglob("*"))]
    placed += [(source, f"usr/lib/litefs-py/{source.name}") for source in PROGRAMS.iterdir()]
    for source, path in placed:
        if source.is_file():
            target = tree / path
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
            target.chmod(0o755 if os.access(source, os.X_OK) else 0o644)
    (tree / "etc/nftables.d").mkdir()
    (tree / "etc/issue.d").mkdir(exist_ok=True)
    (tree / "etc/issue.d/litefs-py.issue").symlink_to("/run/litefs-py.issue")
    resolver = tree / "etc/resolv.conf"
    resolver.unlink(missing_ok=True)
    resolver.symlink_to("/run/systemd/resolve/stub-resolv.conf")
    quiet("systemctl", f"--root={tree}", "enable", *ENABLED)
    for pattern in IDENTITY + UNUSED:
        for path in tree.glob(pattern):
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    # systemd fills an empty file in. Unlike a missing one, it does not make systemd ask questions on the console, or apply
    # the presets, which enable nearly every unit (machine-id(5), "First Boot Semantics").
    (tree / "etc/machine-id").write_text("")


def grub(platform, name, directory, *modules):
    """GRUB itself, which finds its configuration by the file system's label."""
    early, made = directory / "early.cfg", directory / name
    early.write_text(f"search --label --set=root {LABEL}\nconfigfile /boot/grub/grub.cfg\n")
    quiet(
        "grub-mkimage", "--format", platform, "--prefix", "/boot/grub", "--config", early,
        "--output", made, *MODULES, *modules,
    )  # fmt: skip
    return made


def bios(directory):
    """What grub-bios-setup would write: the boot record's code, and the image for GRUB's partition."""
    first = BIOS // SECTOR
    record = bytearray(Path("/usr/lib/grub/i386-pc/boot.img").read_bytes()[:440])
    struct.pack_into("<Q", record, KERNEL_SECTOR, first)
    record[DRIVE_CHECK : DRIVE_CHECK + 2] = b"\x90\x90"
    core = bytearray(grub("i386-pc", "core.img", directory, "biosdisk").read_bytes())
    struct.pack_into("<Q", core, REST, first + 1)
    if len(core) > ESP - BIOS:
        raise SystemExit(f"GRUB is too large for its partition: {len(core)} bytes")
    return bytes(record), bytes(core)


def esp(directory):
    """The partition that UEFI reads."""
    image = directory / "esp"
    image.touch()
    os.truncate(image, FILE_SYSTEM - ESP)
    quiet("mkfs.vfat", "-n", "ESP", image)
    loader = grub("x86_64-efi", "BOOTX64.EFI", directory, "fat", "efi_gop")
    quiet("mmd", "-i", image, "::EFI", "::EFI/BOOT")
    quiet("mcopy", "-i", image, loader, "::EFI/BOOT/BOOTX64.EFI")
    return image


def partitions(disk):
    def line(start, end, kind):
        return f"start={start // SECTOR}, size={(end - start) // SECTOR}, type={kind}\n"

    table = "label: gpt\n"
    table += line(BIOS, ESP, "21686148-6449-6E6F-744E-656564454649")
    table += line(ESP, FILE_SYSTEM, "C12A7328-F81F-11D2-BA4B-00A0C93EC93B")
    # The last MiB is for the backup copy of the partition table.
    table += line(FILE_SYSTEM, SIZE - MIB, "4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709")
    quiet("sfdisk", disk, input=table)


def put(source, disk, at):
    """Copies a file into the disk, and keeps its holes."""
    quiet("dd", f"if={source}", f"of={disk}", "bs=1M", f"seek={at // MIB}", "conv=notrunc,sparse")


def make_disk(tree, directory, seconds):
    disk = directory / "disk"
    disk.touch()
    os.truncate(disk, SIZE)
    # What GRUB 2.06 cannot read is left out.
    quiet(
        "mkfs.ext4", "-q", "-L", LABEL, "-m", "1", "-O", "^metadata_csum_seed,^orphan_file", "-d", tree,
        "-E", f"offset={FILE_SYSTEM}", disk, f"{(SIZE - MIB - FILE_SYSTEM) // MIB}M",
        env={**os.environ, "SOURCE_DATE_EPOCH": str(seconds)},
    )  # fmt: skip
    partitions(disk)
    put(esp(directory), disk, ESP)
    record, core = bios(directory)
    with open(disk, "r+b") as file:
        file.write(record)
        file.seek(BIOS)
        file.write(core)
    return disk


def image_for_tests(release: str) -> Path:
    return KEPT / f"debian{release}.qcow2"


def make(package, release=SHIPPED):
    shipped = BUILT / f"{package.name.removesuffix('.deb')}.qcow2"
    image = shipped if release == SHIPPED else image_for_tests(release)
    KEPT.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=KEPT) as name, made_whole(image) as part:
        directory = Path(name)
        tree = directory / "tree"
        tree.mkdir()
        fill(tree, package, release)
        disk = make_disk(tree, directory, time_of_the_source())
        # QEMU has only one level of compression.
        compress = ["-c"] if LEVEL > 1 else []
        quiet("qemu-img", "convert", *compress, "-O", "qcow2", disk, part)
    return image


def missing():
    """Returns the required tools that this machine lacks."""
    if architecture() != "amd64":
        return "an x86-64"
    if os.geteuid() != 0:
        return "root"
    programs = [
        "mmdebstrap",
        "mkfs.ext4",
        "mkfs.vfat",
        "sfdisk",
        "mcopy",
        "grub-mkimage",
        "qemu-img",
    ]
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    lacking = [program for program in programs if not shutil.which(program, path=path)]
    directories = [f"/usr/lib/grub/{kind}" for kind in ("i386-pc", "x86_64-efi")]
    return ", ".join(
        lacking + [directory for directory in directories if not Path(directory).exists()]
    )


def main():
    arguments = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    arguments.add_argument("--package", type=Path, help="default: the newest in target/packages")
    arguments.add_argument(
        "--missing", action="store_true", help="print what it lacks here; make nothing"
    )
    arguments.add_argument("--debian", choices=SUITES, default=SHIPPED, help="the release")
    wanted = arguments.parse_args()
    if wanted.missing:
        print(missing())
        return
    package = wanted.package or newest("deb")
    if package is None:
        raise SystemExit("there is no package: make deb")
    if lacking := missing():
        raise SystemExit(f"a disk image needs {lacking}: tests/scripts/setup.sh images")
    image = make(package, wanted.debian)
    print(f"{named(image)}  {image.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
