#!/usr/bin/env python3
"""Runs a command of Cargo with the dependencies that an earlier checkout has compiled, and keeps those that it compiles.

    tests/scripts/cached.py PROFILE COMMAND...      PROFILE is the directory below target, such as debug or demo

They are kept in target/dependencies, which setup.sh links to the user's cache. Our own crates are never kept: Cargo judges
them by the times of their files, which say nothing across checkouts.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The cache keeps the dependencies of so many versions of Cargo.lock.
GENERATIONS = 3
# The allocators of rustc (jemalloc) and of the C compiler (glibc) ask for huge pages. In a virtual machine, that saves about a
# fifth of the compiler's time.
HUGE_PAGES = {
    "MALLOC_CONF": "thp:always,metadata_thp:always",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}


@contextmanager
def locked(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def copy_units(source: Path, target: Path, crates: set[str]) -> None:
    """Copies each compiled unit of these crates that is missing or older in `target`. Cargo compares the files' times."""
    for unit in sorted(unit for crate in crates for unit in source.glob(f"build/{crate}/*")):
        copy = target / unit.relative_to(source)
        if invoked(unit) > invoked(copy):
            # The fingerprint comes last. Without it, Cargo compiles a unit again whose copy was interrupted.
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(unit, copy, ignore=shutil.ignore_patterns("fingerprint"))
            shutil.copytree(unit / "fingerprint", copy / "fingerprint")


def invoked(unit: Path) -> int:
    """When the unit was compiled, or its build script ran. It is 0 for an incomplete copy."""
    if not (unit / "fingerprint").exists():
        return 0
    return max(modified(unit / part / "invoked.timestamp") for part in ("fingerprint", "run"))


def modified(path: Path) -> int:
    return path.stat().st_mtime_ns if path.exists() else 0


def synchronize(profile: str, kept: Path, crates: set[str], *, is_saving: bool) -> None:
    """A build for another target has a second directory, beside that of its build scripts."""
    built = ROOT / "target"
    source, target = (built, kept) if is_saving else (kept, built)
    with locked(kept.with_name("lock")):
        for found in [*source.glob(f"{profile}/build"), *source.glob(f"*-linux-*/{profile}/build")]:
            directory = found.parent.relative_to(source)
            with locked(built / directory / ".cargo-build-lock"):
                copy_units(source / directory, target / directory, crates)


def main() -> int:
    profile, *command = sys.argv[1:]
    lock = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    versions = [(crate["name"], crate["version"]) for crate in lock if "source" in crate]
    compiler = subprocess.check_output(["rustc", "-vV"], cwd=ROOT, text=True)
    key = hashlib.sha256(f"{compiler}{versions}".encode()).hexdigest()[:16]
    kept = ROOT / "target" / "dependencies" / key
    kept.mkdir(parents=True, exist_ok=True)
    os.utime(kept)
    for old in sorted(kept.parent.glob("?" * len(key)), key=modified)[:-GENERATIONS]:
        shutil.rmtree(old, ignore_errors=True)
    crates = {name for name, _ in versions}
    synchronize(profile, kept, crates, is_saving=False)
    code = subprocess.call(command, env={**HUGE_PAGES, **os.environ})
    if code == 0:
        synchronize(profile, kept, crates, is_saving=True)
    return code


if __name__ == "__main__":
    sys.exit(main())
