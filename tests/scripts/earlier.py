#!/usr/bin/env python3
"""Builds an earlier release that upgrades are tested from, unless the cache has it.

    tests/scripts/earlier.py COMMIT litefs-py        its program: target/earlier/COMMIT/litefs-py
    tests/scripts/earlier.py COMMIT litefs-py.deb    its Debian package, beside that

It needs the git history, and for the package also the tools of `make deb`.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STATIC = f"{os.uname().machine}-unknown-linux-musl"


def program(source: Path, *options: str) -> Path:
    command = ["cargo", "build", "--locked", "--release", f"--target-dir={source / 'target'}"]
    subprocess.run([*command, *options], cwd=source, check=True)
    return next(source.glob("target/**/release/litefs-py"))


def package(source: Path) -> Path:
    """Its revision makes the package older than the current one, whatever its version is."""
    environment = {name: value for name, value in os.environ.items() if "LITEFS_PY" not in name}
    environment["LITEFS_PY_STATIC"] = str(program(source, "--target", STATIC))
    script = source / "images/packaging/deb.py"
    subprocess.run(
        [sys.executable, script, "--revision=0"], cwd=source, check=True, env=environment
    )
    return next(source.glob("target/packages/*.deb"))


def main() -> None:
    builders = {"litefs-py": program, "litefs-py.deb": package}
    if len(sys.argv) != 3 or sys.argv[2] not in builders:
        sys.exit(__doc__)
    commit, name = sys.argv[1:]
    kept = ROOT / "target" / "earlier" / commit / name
    if kept.exists():
        return
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
    if archive.returncode:
        sys.exit(f"the history has no commit {commit}: fetch all of it (git fetch --unshallow)")
    kept.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=kept.parent.resolve()) as source:
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
        # setup.sh installs the static target only for our own toolchain.
        shutil.copy(ROOT / "rust-toolchain.toml", source)
        shutil.move(builders[name](Path(source)), kept)


if __name__ == "__main__":
    main()
