"""Tests of what is delivered: the unit, the Debian package, the container image, the scenarios, the Nix files.

pytest tests/packaging          needs `make static` for the packages; root and /dev/fuse to start them
LITEFS_PY_STATIC=/path          another static program
LITEFS_PY_DYNAMIC=/path         an ordinary build, as in `make verify`
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
sys.path[:0] = [
    str(ROOT / "images" / "packaging"),
    str(ROOT / "vm-tests"),
]
sys.path.append(str(ROOT / "tests" / "scripts"))

# tests/scripts/setup.sh puts promtool there.
os.environ["PATH"] += f":{ROOT / 'target' / 'tools' / 'bin'}"

# They need the result of `make release` or of `tests/scripts/setup.sh sandbox`, so they run only when they are named.
collect_ignore = ["test_release.py", "test_sandbox.py", "test_nixos_install.py"]

# The scenarios that NixOS runs.
SCENARIOS = sorted(
    path for part in ("scenarios", "nixos") for path in (ROOT / "vm-tests" / part).glob("*.py")
)


@pytest.fixture(scope="session")
def packaged_program():
    """What the packages are made from."""
    import common

    try:
        return common.packaged_program()
    except SystemExit as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="session")
def image(packaged_program):
    """The container image."""
    from containers import make_image

    need("readelf")
    return make_image()


def named_nixpkgs():
    """The copy of nixpkgs that LITEFS_PY_TEST_NIXPKGS names, or else the locked one."""
    import nixpkgs

    return nixpkgs.find() or pytest.skip(nixpkgs.MISSING)


def copy_checkout(directory):
    """Copies the files that a flake sees, which are those that git tracks or would add."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    for name in filter(None, listed.stdout.split("\0")):
        if (ROOT / name).exists():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, directory / name)
    return directory


def need(*programs, root=False, fuse=False):
    if root and os.geteuid() != 0:
        pytest.skip("must be root")
    if fuse and not Path("/dev/fuse").exists():
        pytest.skip("there is no /dev/fuse")
    for program in programs:
        if not shutil.which(program):
            pytest.skip(f"there is no {program}")
