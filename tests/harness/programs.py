"""The programs under test, and whether this machine can run them."""

import functools
import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILDS = {profile: ROOT / "target" / profile / "litefs-py" for profile in ("release", "debug")}
# What the tests run: LITEFS_PY, or the build of `cargo build-for-tests`.
PROGRAM = Path(os.environ.get("LITEFS_PY", BUILDS["debug"]))
# Where tests/scripts/setup.sh installs programs.
TOOLS = ROOT / "target" / "tools" / "bin"
# What `go install` builds.
POCKETBASE = "github.com/pocketbase/pocketbase/examples/base@v0.30.0"


def fastest_build():
    """Returns the release build, or else the debug build, for benchmarks and the demo."""
    return next((path for path in BUILDS.values() if path.exists()), BUILDS["debug"])


def newest_build():
    """Returns LITEFS_PY, or else the newest build. A release build is faster, but an outdated one proves nothing."""
    if path := os.environ.get("LITEFS_PY"):
        return Path(path)
    built = [path for path in BUILDS.values() if path.exists()]
    return max(built, key=lambda path: path.stat().st_mtime, default=BUILDS["debug"])


def why_no_cluster(program=PROGRAM, tools=()):
    """Returns the reason why this machine cannot run nodes, or None. `tools` are other programs that are needed."""
    if os.geteuid() != 0:
        return "must be root, to mount and to clear what is left behind"
    if not Path("/dev/fuse").exists():
        return "there is no /dev/fuse"
    for tool in tools:
        if not shutil.which(tool):
            return f"there is no {tool}"
    if not Path(program).exists():
        return f"there is no {program}: cargo build-for-tests"
    return None


def find_litefs():
    """Returns (path, None) for the LiteFS in LITEFS_PY_TEST_LITEFS, in target/tools or on PATH, or (None, reason)."""
    named = os.environ.get("LITEFS_PY_TEST_LITEFS")
    directories = [
        Path(directory) / "litefs" for directory in (TOOLS, *os.get_exec_path()) if directory
    ]
    for path in [Path(named)] if named else directories:
        if os.access(path, os.X_OK) and path.is_file():
            return path.resolve(), None
    if named:
        return None, f"LITEFS_PY_TEST_LITEFS names {named}, which is no program"
    return (
        None,
        "there is no LiteFS: run tests/scripts/setup.sh litefs, or set LITEFS_PY_TEST_LITEFS",
    )


@functools.cache
def native_library(program=PROGRAM):
    """Returns the path of the program's native library, for LD_PRELOAD."""
    command = [program, "native", "--to", ROOT / "target" / "native.so"]
    return subprocess.check_output(command, text=True).strip()
