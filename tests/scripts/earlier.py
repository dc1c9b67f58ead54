#!/usr/bin/env python3
"""Builds an earlier version that upgrades are tested from.

    tests/scripts/earlier.py COMMIT              its program: target/earlier/COMMIT/target/release/litefs-py
    tests/scripts/earlier.py COMMIT --package    its Debian package: target/earlier/package/litefs-py-earlier.deb

It needs the git history, and for the package also the tools of `make deb`. It uses only the standard library.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "target" / "earlier"
STATIC = f"{os.uname().machine}-unknown-linux-musl"


def source_of(commit: str) -> Path:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        sys.exit(f"the history has no commit {commit}: fetch all of it (git fetch --unshallow)")
    source = FOLDER / commit
    source.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    return source


def build(source, *options):
    command = ["cargo", "build", "--locked", "--release", "--target-dir", str(source / "target")]
    subprocess.run([*command, *options], cwd=source, check=True)
    return source / "target"


def package(source: Path) -> None:
    """Its revision makes the package older than the current one, whatever its version is."""
    built = build(source, "--target", STATIC) / STATIC / "release" / "litefs-py"
    # Older commits have packaging/ at the top.
    (script,) = source.glob("**/packaging/deb.py")
    command = [sys.executable, script, "--revision", "0"]
    environment = {**os.environ, "LITEFS_PY_STATIC": str(built)}
    # These variables apply to the current package only.
    for name in ("LITEFS_PY_PACKAGES", "LITEFS_PY_PACKED"):
        environment.pop(name, None)
    subprocess.run(command, cwd=source, check=True, env=environment)
    made = max((source / "target/packages").glob("*.deb"), key=lambda path: path.stat().st_mtime)
    kept = FOLDER / "package"
    shutil.rmtree(kept, ignore_errors=True)
    kept.mkdir(parents=True)
    shutil.copyfile(made, kept / "litefs-py-earlier.deb")


def main():
    if len(sys.argv) < 2 or sys.argv[2:] not in ([], ["--package"]):
        sys.exit(f"usage: {sys.argv[0]} COMMIT [--package]")
    source = source_of(sys.argv[1])
    try:
        package(source) if sys.argv[2:] else build(source)
    except subprocess.CalledProcessError as failed:
        sys.exit(f"the earlier version cannot be built: {failed}")


if __name__ == "__main__":
    main()
