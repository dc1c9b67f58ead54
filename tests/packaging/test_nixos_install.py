"""images/install with the real `nixos-install`, `nixos-enter` and Nix. Only the system is a stand-in: a shell, and a
script in place of the boot loader's installer. `make torture PART=nix` runs it."""

# pytest finds the fixtures that are imported.
# ruff: noqa: F401, F811

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from conftest import named_nixpkgs
from sandbox import NIX
from test_install import (
    INSTALL,
    KEY,
    SEED,
    disk,
    environment,
    installed,
    medium,
    partitions,
    write_programs,
)

from harness import run

PROFILE = "/nix/var/nix/profiles/system"
SCRIPTS = {
    "activate": f"mkdir -p /run && ln -s {PROFILE} /run/current-system",
    "bin/switch-to-configuration": 'echo "$1 $NIXOS_INSTALL_BOOTLOADER" >/boot/loader',
}
# Runs its arguments with a /nix of their own, which has the system.
ON_THE_MEDIUM = """
mkdir -p nix /nix
mount --bind nix /nix
SYSTEM=$(nix-store --add system) exec "$@"
"""


@pytest.fixture
def real_programs(tmp_path):
    programs = {}
    for name in ("nixos-install", "nixos-enter"):
        text = (Path(named_nixpkgs()) / f"pkgs/by-name/ni/{name}/{name}.sh").read_text()
        programs[name] = text.replace("@runtimeShell@", "/bin/bash").replace("@path@", str(NIX))
    write_programs(tmp_path / "bin", programs)


def make_system(directory):
    """Its programs are this machine's, with their libraries, so that they run in the installed root."""
    for name in ("lib", "bin", "sw/bin"):
        (directory / name).mkdir(parents=True)
    for name in ("bash", "ln", "mkdir", "mount", "rmdir", "umount"):
        program = shutil.copy(shutil.which(name), directory / "sw/bin")
        for library in re.findall(r"(/\S+) \(0x", run("ldd", program).stdout):
            shutil.copy(library, directory / "lib")
        (loader,) = directory.glob("lib/ld-*")
        run("patchelf", "--set-interpreter", f"{PROFILE}/lib/{loader.name}", program)
        run("patchelf", "--force-rpath", "--set-rpath", f"{PROFILE}/lib", program)
    scripts = {name: f"#!{PROFILE}/sw/bin/bash\n{line}\n" for name, line in SCRIPTS.items()}
    write_programs(directory, scripts)


def test_the_system_and_its_boot_loader_are_installed(
    real_programs, environment, disk, medium, tmp_path
):
    make_system(tmp_path / "system")
    environment["PATH"] = f"{NIX}:{environment['PATH']}:{PROFILE}/sw/bin"
    environment["NIX_CONFIG"] = "build-users-group =\nbuild-hook ="
    command = ["unshare", "--mount", "--net", "sh", "-ec", ON_THE_MEDIUM, "sh", *INSTALL]
    done = subprocess.run(
        [*command, disk, "--key", "key", "--yes"],
        env=environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    with installed(disk, tmp_path) as at:
        system = (at / f"{PROFILE}-1-link".lstrip("/")).readlink()
        assert (at / system.relative_to("/") / "activate").exists()
        assert (at / "etc/NIXOS").exists()
        assert (at / "etc/litefs-py/seed").read_text() == SEED
        assert (at / "root/.ssh/authorized_keys").read_text() == KEY
        boot, _ = partitions(disk).values()
        run("mount", boot, at / "boot")
        try:
            assert (at / "boot/loader").read_text() == "boot 1\n"
        finally:
            run("umount", at / "boot")
