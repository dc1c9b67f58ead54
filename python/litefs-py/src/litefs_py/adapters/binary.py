"""Finds the `litefs-py` program, where the wheel's installer put it or on PATH."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from litefs_py.domain.errors import BinaryNotFound

NAME = "litefs-py"
# This variable overrides the search.
VARIABLE = "LITEFS_PY"
# This variable names the LiteFS program, for tests of that engine.
LITEFS_VARIABLE = "LITEFS_PY_TEST_LITEFS"
# Where the wheel and the Debian package put LiteFS, below the prefix that has the program in bin/.
BUNDLED_LITEFS = "lib/litefs-py/litefs"


def unsupported_system() -> str | None:
    """Returns why this operating system cannot have a node, or None on Linux."""
    if sys.platform.startswith("linux"):
        return None
    return (
        f"a node needs Linux with FUSE, and this is {sys.platform}. For plain SQLite, set "
        'LITEFS = {"ENABLED": False} in Django, and enabled=False or LITEFS_ENABLED=false elsewhere'
    )


def find_program() -> Path:
    """Returns the program's path, or raises `BinaryNotFound` with the places that were searched."""
    if reason := unsupported_system():
        raise BinaryNotFound(f"there is no {NAME} program here: {reason}")
    named = os.environ.get(VARIABLE)
    if named:
        if not _is_program(Path(named)):
            raise BinaryNotFound(f"{VARIABLE} names {named}, which is not an executable file")
        return Path(named)
    places = _directories()
    for directory in places:
        if _is_program(directory / NAME):
            return directory / NAME
    found = shutil.which(NAME)
    if found:
        return Path(found)
    looked = ", ".join(str(place) for place in places)
    raise BinaryNotFound(
        f"there is no {NAME} program for {sys.platform} {platform.machine()} here: not in {looked}, "
        f"nor on PATH. Wheels carry it for Linux on x86_64 and aarch64; elsewhere build it with cargo, "
        f"and set {VARIABLE} to its path. Clients, settings and plain SQLite work without it."
    )


def find_litefs() -> Path:
    """Returns the LiteFS program that the variable names, or else the wheel's, the one on PATH or the package's."""
    named = os.environ.get(LITEFS_VARIABLE)
    if named:
        if not _is_program(Path(named)):
            raise BinaryNotFound(
                f"{LITEFS_VARIABLE} names {named}, which is not an executable file"
            )
        return Path(named)
    places = [directory.parent / BUNDLED_LITEFS for directory in _directories()]
    if on_path := shutil.which("litefs"):
        places.append(Path(on_path))
    if program := shutil.which(NAME):
        places.append(Path(program).resolve().parent.parent / BUNDLED_LITEFS)
    found = next(filter(_is_program, places), None)
    if found is None:
        raise BinaryNotFound(f"there is no LiteFS: set {LITEFS_VARIABLE}, or put litefs on PATH")
    return found


def _directories() -> list[Path]:
    """Returns where installers put scripts: in the environment, beside a `pip install --target`, or for the user."""
    user = sysconfig.get_preferred_scheme("user")
    directories = [
        Path(sysconfig.get_path("scripts")),
        Path(sys.prefix) / "bin",
        Path(__file__).resolve().parents[2] / "bin",
        Path(sysconfig.get_path("scripts", scheme=user)),
    ]
    return list(dict.fromkeys(directories))


def _is_program(path: Path) -> bool:
    return path.is_file() and os.access(path, os.X_OK)


def error_of(done: subprocess.CompletedProcess[str]) -> str:
    """The message and the advice of a command that has failed with `--json`."""
    try:
        error = json.loads(done.stderr.strip().rpartition("\n")[2])
    except ValueError:
        return f"litefs-py ended with {done.returncode}: {done.stderr.strip()}"
    return "; ".join(filter(None, [error["message"], error["advice"]]))
