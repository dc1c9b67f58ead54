"""The kernel of the guests of direct.py, with its modules and an initrd. It is made once, and kept in target/debian."""

import hashlib
import lzma
import shutil
import tempfile
from pathlib import Path

from nspawn.debian import KEPT

from .guest import quiet

# NixOS 26.11 has this series.
VERSION = "6.18.15+deb13-amd64"
SOURCES = [
    "deb http://deb.debian.org/debian trixie main",
    "deb http://deb.debian.org/debian trixie-backports main",
]
# The package cannot be installed, because the backports keep an earlier kernel without its dependencies.
DOWNLOAD = f'cd "$1" && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get download linux-image-{VERSION}'
# The initrd loads these modules. The system loads all others when it needs them.
EARLY = ["virtio_pci", "virtio_blk", "virtio_console", "virtio_net", "ext4", "9p", "9pnet_virtio"]
# The kernel passes `address` and `epoch` on from its command line.
INIT = """#!/busybox sh
set -e
/busybox mkdir -p /dev /proc /new
/busybox mount -t devtmpfs none /dev
/busybox mount -t proc none /proc
for module in /modules/*; do /busybox insmod $module; done
read uptime _ </proc/uptime
/busybox date -s @$((epoch + ${uptime%.*})) >/dev/null
/busybox ip link set eth0 name eth1
/busybox ip address add $address/24 dev eth1
/busybox ip link set eth1 up
/busybox mount -t ext4 /dev/vda /new
/busybox mkdir -p /new/usr/lib/modules /new/tmp/shared
/busybox mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose modules /new/usr/lib/modules
/busybox mount -t 9p -o trans=virtio,version=9p2000.L,msize=16384 shared /new/tmp/shared
exec /busybox switch_root /new /sbin/init
"""


def directory() -> Path:
    """Returns the directory with `vmlinuz`, `initrd` and `modules`. The first time takes minutes."""
    wanted = f"{VERSION} {EARLY} {INIT}"
    kept = KEPT / f"linux-{hashlib.sha256(wanted.encode()).hexdigest()[:12]}"
    if not kept.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        print(f"fetching Linux {VERSION}, once; some minutes", flush=True)
        with tempfile.TemporaryDirectory(dir=KEPT) as scratch:
            tree, new = Path(scratch) / "tree", Path(scratch) / "new"
            quiet(
                "mmdebstrap", "--variant=extract", "--include=busybox-static", f"--extract-hook={DOWNLOAD}",
                "trixie", tree, *SOURCES,
            )  # fmt: skip
            quiet("dpkg-deb", "--extract", *tree.glob("linux-image-*.deb"), tree)
            assemble(tree, new)
            new.rename(kept)
    return kept


def assemble(tree: Path, new: Path) -> None:
    """Takes what a guest needs from the unpacked packages."""
    (new / "lib").mkdir(parents=True)
    (tree / "usr/lib/modules").rename(new / "lib/modules")
    shutil.copy(tree / f"boot/vmlinuz-{VERSION}", new / "vmlinuz")
    quiet("depmod", "--basedir", new, VERSION)
    early = tree / "early"
    (early / "modules").mkdir(parents=True)
    for number, module in enumerate(early_modules(new)):
        unpacked = early / "modules" / f"{number:02}-{module.stem}"
        unpacked.write_bytes(lzma.decompress(module.read_bytes()))
    shutil.copy(tree / "usr/bin/busybox", early)
    (early / "init").write_text(INIT)
    (early / "init").chmod(0o755)
    names = "".join(f"{path.relative_to(early)}\n" for path in sorted(early.rglob("*")))
    archive = ["cpio", "-o", "-H", "newc", "-F", new / "initrd"]
    quiet(early / "busybox", *archive, input=names, cwd=early)
    (new / "lib/modules").rename(new / "modules")
    (new / "lib").rmdir()


def early_modules(root: Path) -> list[Path]:
    """Returns the files of EARLY, each after those that it depends on."""
    told = quiet("modprobe", "-d", root, "-S", VERSION, "--show-depends", "--all", *EARLY)
    files = [Path(line.split()[1]) for line in told.splitlines() if line.startswith("insmod ")]
    return list(dict.fromkeys(files))
