"""A layer with the packages of Debian that one scenario names. It is made once, and kept beside the Debian."""

import hashlib
import shutil
import subprocess
from pathlib import Path

# Its arguments are the directory of the new layer, the Debian, and the packages. The mounts end with its namespace.
INSTALL = """
cd "$1"; mount -t overlay -o "lowerdir=$2,upperdir=upper,workdir=work" overlay merged; shift 2
mount -t proc proc merged/proc; mount --rbind /dev merged/dev; mount -t tmpfs none merged/run
for file in /etc/resolv.conf /etc/hosts; do touch merged$file; mount --bind $file merged$file; done
printf '#!/bin/sh\\nexit 101\\n' > merged/usr/sbin/policy-rc.d; chmod +x merged/usr/sbin/policy-rc.d
hostname localhost
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8 TMPDIR=/tmp
chroot merged apt-get update
chroot merged apt-get install --yes --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
chroot merged apt-get distclean
rm merged/usr/sbin/policy-rc.d
"""


def layers_with(packages: list[str], debian: Path) -> str:
    """Returns the layers of this Debian with these packages, as an overlay's `lowerdir`."""
    if not packages:
        return str(debian)
    digest = hashlib.sha256(f"{packages} {INSTALL}".encode()).hexdigest()[:12]
    layer = debian.with_name(f"{debian.name}-{packages[0]}-{digest}")
    if not layer.exists():
        print(f"installing {' '.join(packages)}, once", flush=True)
        install(packages, debian, layer)
    return f"{layer}:{debian}"


def install(packages: list[str], debian: Path, layer: Path) -> None:
    new = layer.with_name(f"{layer.name}.new")
    shutil.rmtree(new, ignore_errors=True)
    for name in ("upper", "work", "merged"):
        (new / name).mkdir(parents=True)
    try:
        command = [
            "unshare",
            "--mount",
            "--uts",
            "sh",
            "-ec",
            INSTALL,
            "sh",
            new,
            debian,
            *packages,
        ]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(
                f"{packages[0]} cannot be installed: {done.stdout[-2000:]}{done.stderr}"
            )
        keep_enablement(new / "upper")
        (new / "upper").rename(layer)
    finally:
        shutil.rmtree(new)


def keep_enablement(layer: Path) -> None:
    """A first boot would also enable the units that their packages have left disabled (systemd.preset(5))."""
    preset = layer / "etc/systemd/system-preset/20-packages.preset"
    preset.parent.mkdir(parents=True, exist_ok=True)
    units = sorted(layer.glob("usr/lib/systemd/system/*.*"))
    preset.write_text("".join(f"ignore {unit.name}\n" for unit in units))
