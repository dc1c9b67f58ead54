"""Builds the LiteFS that the wheel, the packages and the images contain, from its Go module and litefs.patch.

    python3 build_litefs.py [--arch aarch64]     prints the program's path

The program is static. The result is kept in target/tools/litefs, so that Go is needed only once.

    LITEFS_PY_LITEFS=/path/to/litefs         a LiteFS that was built elsewhere, with the patch
    LITEFS_PY_LITEFS_LICENSES=/path          the file or directory with its licences
    LITEFS_PY_LITEFS=none                    packages without LiteFS

It uses only the standard library, because the scripts in images/packaging import it too.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

MODULE = "github.com/superfly/litefs"
VERSION = "v0.5.14"
# The module's hash, as go.sum would have it. The module's own go.sum pins its dependencies.
SUM = "h1:oopPOolz9FBkJrVtwWGplXiQKiz7lvtTG9ZYjCJP7SA="

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
# An unpacked sdist has no repository around it.
KEPT = (REPOSITORY if (REPOSITORY / "Cargo.toml").exists() else HERE) / "target/tools/litefs"
LICENSES = "LiteFS-licenses.txt"
PATCH = HERE / "litefs.patch"
# Go's names of the architectures.
GOARCH = {"x86_64": "amd64", "aarch64": "arm64"}
# The architectures by their ELF machine numbers.
MACHINES = {62: "x86_64", 183: "aarch64"}


class BuildError(Exception):
    """Go is missing, or has failed."""


class Litefs(NamedTuple):
    """The program, and a file or directory with its licences."""

    program: Path
    licenses: Path | None


def machine_of(program: Path) -> str | None:
    """Returns the architecture of an ELF file, or None if it is not one for a known machine."""
    with program.open("rb") as file:
        head = file.read(20)
    return MACHINES.get(int.from_bytes(head[18:], "little")) if head[:4] == b"\x7fELF" else None


def go(machine: str, folder: Path, *arguments: str) -> str:
    """Runs Go for static programs of an architecture, and returns its output."""
    if shutil.which("go") is None:
        raise BuildError("there is no Go (1.27 or later)")
    target = {"GOOS": "linux", "GOARCH": GOARCH[machine], "GOAMD64": "v1", "GOARM64": "v8.0"}
    environment = {**os.environ, **target, "CGO_ENABLED": "0", "GOWORK": "off"}
    done = subprocess.run(
        ["go", *arguments], cwd=folder, env=environment, capture_output=True, text=True
    )
    if done.returncode:
        said = (done.stderr or done.stdout).strip()
        raise BuildError(f"`go {' '.join(arguments)}` has failed: {said}")
    return done.stdout


def go_build(machine: str, folder: Path, package: str, program: Path, flags: str = "") -> None:
    """Builds a program without symbols, and without any path of this machine."""
    options = ["-trimpath", "-buildvcs=false", f"-ldflags=-s -w {flags}"]
    go(machine, folder, "build", *options, "-o", str(program), package)


def copy_with_patch(source: Path, copy: Path) -> None:
    """Copies LiteFS's source, and applies the patch. A machine with Go may lack the program `patch`."""
    for file in filter(Path.is_file, source.rglob("*")):
        target = copy / file.relative_to(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(file.read_bytes())
    _, *parts = re.split(r"(?m)^--- .*\n\+\+\+ b/(.*)\n", PATCH.read_text("utf-8"))
    for name, hunks in zip(parts[::2], parts[1::2], strict=True):
        target = copy / name
        lines = target.read_text("utf-8").splitlines(keepends=True) if target.exists() else []
        # Each hunk only adds lines, and says which number the first of them gets.
        for first, added in re.findall(r"(?m)^@@ -\d+,0 \+(\d+).*\n((?:\+.*\n)+)", hunks):
            at = int(first) - 1
            lines[at:at] = [line[1:] for line in added.splitlines(keepends=True)]
        target.write_text("".join(lines), "utf-8")


def licenses_of(machine: str, source: Path) -> str:
    """Returns the licences and notices of LiteFS and of all that is linked into it."""
    template = "{{with .Module}}{{if not .Main}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}{{end}}"
    listed = go(machine, source, "list", "-deps", "-f", template, "./cmd/litefs")
    modules = {f"{MODULE}@{VERSION}": source}
    for line in sorted(filter(None, listed.splitlines())):
        name, _, directory = line.partition(" ")
        modules[name] = Path(directory)
    root = Path(go(machine, source, "env", "GOROOT").strip())
    if not (root / "LICENSE").exists():
        # Distributions move that file. The Go project's own modules have the same licence.
        root = next(path for name, path in modules.items() if name.startswith("golang.org/x/"))
    modules["Go's runtime and standard library"] = root
    text = (
        f"The program `litefs` is LiteFS {VERSION}, built from the modules below. LiteFS itself is changed by\n"
        "litefs.patch, which is in the source of litefs-py.\n"
        "`go mod download MODULE@VERSION` fetches the source of each.\n"
    )
    for name, folder in modules.items():
        pattern = r"(LICEN[CS]E|COPYING|NOTICE|PATENTS)(\.md|\.txt)?"
        files = sorted(path for path in folder.iterdir() if re.fullmatch(pattern, path.name))
        if not files:
            raise BuildError(f"{name} has no licence in {folder}")
        for file in files:
            text += f"\n{'=' * 79}\n{name}: {file.name}\n\n{file.read_text('utf-8').rstrip()}\n"
    return text


def build(machine: str) -> Litefs:
    """Builds LiteFS for an architecture, unless this script has done so already with the same patch."""
    recipe = hashlib.sha256(Path(__file__).read_bytes() + PATCH.read_bytes()).hexdigest()[:12]
    folder = KEPT / f"{VERSION}-{machine}-{recipe}"
    built = Litefs(folder / "litefs", folder / LICENSES)
    if built.program.exists():
        return built
    with tempfile.TemporaryDirectory() as empty:
        told = go(machine, Path(empty), "mod", "download", "-json", f"{MODULE}@{VERSION}")
    module = json.loads(told)
    if module["Sum"] != SUM:
        raise BuildError(f"{MODULE}@{VERSION} has the hash {module['Sum']} instead of {SUM}")
    print(f"building LiteFS {VERSION} for {machine}", file=sys.stderr, flush=True)
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as name:
        part, source = Path(name), Path(name) / "source"
        copy_with_patch(Path(module["Dir"]), source)
        go_build(machine, source, "./cmd/litefs", part / "litefs", f"-X main.Version={VERSION}")
        (part / LICENSES).write_text(licenses_of(machine, source), "utf-8")
        # The program comes last, because it marks the build as complete.
        for file in (LICENSES, "litefs"):
            (part / file).replace(folder / file)
    return built


def bundled(machine: str) -> Litefs | None:
    """Returns the LiteFS for a package. If there is none, it says why."""
    named = os.environ.get("LITEFS_PY_LITEFS")
    if named and named != "none":
        return ready(machine, Path(named).absolute())
    why = "LITEFS_PY_LITEFS is none"
    if not named:
        try:
            return build(machine)
        except (BuildError, OSError) as error:
            why = str(error)
    print(
        f"warning: LiteFS is left out, so `engine: litefs` will need our build of it on PATH: {why}",
        file=sys.stderr,
    )
    return None


def ready(machine: str, program: Path) -> Litefs:
    """Checks the LiteFS that the environment names."""
    if not program.is_file() or machine_of(program) != machine:
        raise SystemExit(f"LITEFS_PY_LITEFS names {program}, which is no program for {machine}")
    named = os.environ.get("LITEFS_PY_LITEFS_LICENSES")
    if not named:
        warning = "warning: the licences of LiteFS are left out: set LITEFS_PY_LITEFS_LICENSES"
        print(warning, file=sys.stderr)
        return Litefs(program, None)
    if not Path(named).exists():
        raise SystemExit(f"LITEFS_PY_LITEFS_LICENSES names {named}, which does not exist")
    return Litefs(program, Path(named).absolute())


def license_text(licenses: Path) -> bytes:
    """Returns the content of a file, or that of all files in a directory."""
    if licenses.is_file():
        return licenses.read_bytes()
    files = sorted(path for path in licenses.rglob("*") if path.is_file())
    return b"\n".join(
        f"{'=' * 79}\n{file.relative_to(licenses)}\n\n".encode() + file.read_bytes()
        for file in files
    )


def main() -> None:
    """Builds LiteFS, and prints its path."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--arch", choices=GOARCH, default=platform.machine())
    try:
        print(build(parser.parse_args().arch).program)
    except BuildError as error:
        sys.exit(f"cannot build LiteFS: {error}")


if __name__ == "__main__":
    main()
