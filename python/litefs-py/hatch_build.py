"""Puts the programs `litefs-py` and LiteFS into the wheel, and the Rust sources into the sdist.

    LITEFS_PY_BINARY=/path/to/litefs-py uv build --wheel     a program that was built elsewhere
    LITEFS_PY_BINARY=none                                    without: clients, settings and adapters only
    LITEFS_PY_PROFILE=release                                cargo's profile, in place of `dist`
    LITEFS_PY_LITEFS=/path/to/litefs                         a LiteFS that was built elsewhere, or `none`
    LITEFS_PY_LITEFS_LICENSES=/path                          the file or directory with its licences
    LITEFS_PY_LICENSES=/path/to/file                         the licences of the crates, in place of asking cargo

Without the first cargo builds it, of the sources around (in the repository) or within (in the sdist). A build on
macOS or Windows has no program. Nor has an editable install: there LITEFS_PY, or PATH, says where it is.
Go builds LiteFS (build_litefs.py), and without Go the wheel lacks it.
See docs/internals/decisions/wheel-by-hatch-hook.md.
"""

from __future__ import annotations

import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def neighbour(name: str) -> ModuleType:
    """Imports a script beside this one. hatchling does not put this directory on the import path."""
    spec = importlib.util.spec_from_file_location(name, Path(__file__).with_name(f"{name}.py"))
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


build_litefs = neighbour("build_litefs")
crate_licenses = neighbour("crate_licenses")

SOURCES = (
    "src",
    "Cargo.toml",
    "Cargo.lock",
    "rust-toolchain.toml",
    "clippy.toml",
    "LICENSE",
)
# Cargo reads every member of the workspace, also those that the program does not use.
OTHER_MEMBERS = ("tests/fuzz", "tests/model", "tests/record")
# Below the prefix of the installation. The program looks there, and a `litefs` in bin/ could replace the user's own.
LITEFS = "lib/litefs-py/litefs"


class CustomBuildHook(BuildHookInterface):
    """Called by hatchling."""

    _scratch: Path | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the files of this build."""
        if self.target_name == "sdist":
            self._sources(build_data)
        elif version != "editable":
            self._program(build_data)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Removes the files that were made for this build."""
        if self._scratch:
            shutil.rmtree(self._scratch)

    def _sources(self, build_data: dict[str, Any]) -> None:
        repository = Path(self.root).parent.parent
        if (repository / "Cargo.toml").exists():
            paths = [repository / name for name in SOURCES]
            for member in OTHER_MEMBERS:
                paths += [repository / member / "Cargo.toml", *(repository / member).rglob("*.rs")]
            for path in paths:
                build_data["force_include"][str(path)] = f"rust/{path.relative_to(repository)}"

    def _program(self, build_data: dict[str, Any]) -> None:
        named = os.environ.get("LITEFS_PY_BINARY", "")
        if named == "none" or not (named or sys.platform == "linux"):
            return
        program = Path(named) if named else self._built()
        build_data["shared_scripts"][str(program)] = "litefs-py"
        build_data["pure_python"] = False
        if licenses := crate_licenses.bundled():
            self._scratch = Path(tempfile.mkdtemp())
            file = self._scratch / crate_licenses.NAME
            file.write_bytes(licenses)
            build_data["extra_metadata"][str(file)] = file.name
        programs = [program]
        if litefs := build_litefs.bundled(machine_of(program)):
            programs.append(litefs.program)
            build_data["shared_data"][str(litefs.program)] = LITEFS
            if litefs.licenses:
                name = "LiteFS-licenses" if litefs.licenses.is_dir() else build_litefs.LICENSES
                build_data["extra_metadata"][str(litefs.licenses)] = name
        build_data["tag"] = f"py3-none-{tag(*programs)}"

    def _built(self) -> Path:
        root = Path(self.root)
        manifest = next(
            (
                m
                for m in (root / "rust/Cargo.toml", root.parent.parent / "Cargo.toml")
                if m.exists()
            ),
            None,
        )
        if manifest is None or shutil.which("cargo") is None:
            raise RuntimeError(
                f"litefs-py has no wheel for {sys.platform} {platform.machine()}, and to build it takes "
                f"cargo (Rust 1.100) on Linux. LITEFS_PY_BINARY names a program that is built, or 'none' to "
                f"do without it."
            )
        profile = os.environ.get("LITEFS_PY_PROFILE", "dist")
        target = Path(os.environ.get("CARGO_TARGET_DIR", manifest.parent / "target")).absolute()
        command = ["cargo", "build", "--locked", "--profile", profile, "--target-dir", str(target)]
        # Run in the source directory, where rustup finds the toolchain file.
        subprocess.run(command, check=True, cwd=manifest.parent)
        return target / ("debug" if profile == "dev" else profile) / "litefs-py"


def machine_of(program: Path) -> str:
    """Returns the architecture of a program."""
    machine = build_litefs.machine_of(program)
    if machine is None:
        raise RuntimeError(f"{program} is no program for Linux on x86_64 or aarch64")
    return machine


def tag(*programs: Path) -> str:
    """Returns the platform tag. A static program runs on any Linux, and a dynamic one needs a matching glibc."""
    machine = machine_of(programs[0])
    dynamic = b"".join(filter(is_dynamic, (program.read_bytes() for program in programs)))
    if not dynamic:
        return f"manylinux_2_17_{machine}.manylinux2014_{machine}.musllinux_1_1_{machine}"
    versions = [(int(a), int(b)) for a, b in re.findall(rb"GLIBC_(\d+)\.(\d+)", dynamic)]
    return "manylinux_{}_{}_{}".format(*max(versions), machine) if versions else f"linux_{machine}"


def is_dynamic(head: bytes) -> bool:
    """Whether an ELF program of 64 bits asks for an interpreter (a program header PT_INTERP)."""
    offset = int.from_bytes(head[32:40], "little")
    size, number = (int.from_bytes(head[at : at + 2], "little") for at in (54, 56))
    kinds = (head[offset + size * n : offset + size * n + 4] for n in range(number))
    return any(int.from_bytes(kind, "little") == 3 for kind in kinds)
