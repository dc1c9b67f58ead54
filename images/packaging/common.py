"""The inputs of every package: the static program, its version, and one timestamp for all files."""

import os
import re
import subprocess
import tomllib
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The output directory. Tests use another one for their packages, which have a quickly built program.
BUILT = Path(os.environ.get("LITEFS_PY_PACKAGES", ROOT / "target" / "packages"))

# The compression level, from 1 to 9. Tests lower it for speed.
LEVEL = int(os.environ.get("LITEFS_PY_PACKED", "9"))

# Maps Rust's name of an architecture to that of Debian and the OCI.
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def architecture():
    return ARCHITECTURES[os.uname().machine]


def static_program():
    """Returns the program that `make static` builds, or the one that LITEFS_PY_STATIC names."""
    built = ROOT / "target" / f"{os.uname().machine}-unknown-linux-musl" / "dist" / "litefs-py"
    program = Path(os.environ.get("LITEFS_PY_STATIC", built))
    if not program.is_file():
        raise SystemExit(f"there is no {program}: make static")
    needed = dynamic_libraries(program)
    if needed:
        raise SystemExit(f"{program} is not static: it needs {', '.join(needed)}")
    return program


def dynamic_libraries(program):
    told = subprocess.run(
        ["readelf", "--dynamic", program], capture_output=True, text=True, check=True
    )
    return re.findall(r"\(NEEDED\).*\[(.+)\]", told.stdout)


@contextmanager
def made_whole(made):
    """Yields a temporary path, which gets the final name when the file is complete."""
    made.parent.mkdir(parents=True, exist_ok=True)
    part = made.with_name(f"{made.name}.part")
    try:
        yield part
        part.replace(made)
    finally:
        part.unlink(missing_ok=True)


def newest(kind):
    """Returns the newest package of a kind (`deb`, `qcow2`), or None."""
    made = sorted(BUILT.glob(f"litefs-py_*.{kind}"), key=lambda path: path.stat().st_mtime)
    return made[-1] if made else None


def named(made):
    """Returns the path relative to the root of the repository."""
    return made.relative_to(ROOT) if made.is_relative_to(ROOT) else made


def version():
    return tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def time_of_the_source():
    """Returns the Unix time of the commit, so that the same source makes the same package (reproducible-builds.org)."""
    if "SOURCE_DATE_EPOCH" in os.environ:
        return int(os.environ["SOURCE_DATE_EPOCH"])
    told = subprocess.run(
        ["git", "log", "-1", "--format=%ct"], cwd=ROOT, capture_output=True, text=True
    )
    return int(told.stdout) if told.returncode == 0 else 0
