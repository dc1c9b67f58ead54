"""Collects the licences of the crates in the program, for each download that contains it.

    python3 crate_licenses.py                    prints the text
    LITEFS_PY_LICENSES=/path/to/file             a text that was collected elsewhere

It uses only the standard library and Cargo, because the scripts in images/packaging import it too.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
# An unpacked sdist has the Rust sources within it.
WORKSPACE = HERE / "rust" if (HERE / "rust").exists() else HERE.parent.parent
NAME = "litefs-py-licenses.txt"
TARGETS = ("x86_64-unknown-linux-musl", "aarch64-unknown-linux-musl")
# Crates also have such files deeper down, for C code that they contain.
FILE_NAME = re.compile(
    r"(LICEN[CS]E|UNLICENSE|COPYING|COPYRIGHT|NOTICE)([-_][\w.-]+|\.md|\.txt)?", re.IGNORECASE
)
# For a crate that names its licence but has no file: words by which another crate's copy of that licence is found.
WORDS = {
    "Apache-2.0": "TERMS AND CONDITIONS FOR USE, REPRODUCTION",
    "MIT": "Permission is hereby granted, free of charge",
}
# Debian's musl-tools, which links the static program, has the licence of that library here.
MUSL_LICENSE = Path("/usr/share/doc/musl/copyright")
INTRODUCTION = """\
The program `litefs-py` is built from the crates below, whose source is at crates.io. It also contains Rust's standard
library (Apache-2.0 or MIT, by the Rust Project Developers) and SQLite, which is in the public domain. The static program
contains the C library musl (MIT, by Rich Felker and others).
"""

Crate = dict[str, Any]


class LicenseError(Exception):
    """Cargo is missing or has failed, or a crate's licence cannot be found."""


def linked_crates() -> list[Crate]:
    """Returns what Cargo knows of each foreign crate in the program. Macros and build scripts leave no code of theirs."""
    if shutil.which("cargo") is None:
        raise LicenseError("there is no cargo")
    platforms = [f"--filter-platform={target}" for target in TARGETS]
    command = ["cargo", "metadata", "--locked", "--format-version=1", *platforms]
    done = subprocess.run(command, cwd=WORKSPACE, capture_output=True, text=True)
    if done.returncode:
        raise LicenseError(f"`cargo metadata` has failed: {done.stderr.strip()}")
    metadata = json.loads(done.stdout)
    crates = {crate["id"]: crate for crate in metadata["packages"]}
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    found: dict[str, Crate] = {}
    waiting = [metadata["resolve"]["root"]]
    while waiting:
        crate = crates[waiting.pop()]
        is_macro = any("proc-macro" in target["kind"] for target in crate["targets"])
        if crate["id"] in found or is_macro:
            continue
        found[crate["id"]] = crate
        for dependency in dependencies[crate["id"]]:
            if any(use["kind"] is None for use in dependency["dep_kinds"]):
                waiting.append(dependency["pkg"])
    return sorted((crate for crate in found.values() if crate["source"]), key=label)


def label(crate: Crate) -> str:
    """Returns the name and the version of a crate."""
    return f"{crate['name']} {crate['version']}"


def texts_of(crate: Crate) -> list[str]:
    """Returns the licences and notices that a crate has."""
    paths = sorted(Path(crate["manifest_path"]).parent.rglob("*"))
    files = [path for path in paths if FILE_NAME.fullmatch(path.name) and path.is_file()]
    return [file.read_text("utf-8", "replace").strip() for file in files if file.suffix != ".rs"]


def standard_text(crate: Crate, texts: list[str]) -> str:
    """Returns the licence that a crate names, without the copyright line of the crate that it is taken from."""
    for name, words in WORDS.items():
        copies = [text[text.index(words) :] for text in texts if words in text]
        if copies and name in re.split(r" OR |/", crate["license"] or ""):
            authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
            return f"By {authors}, under the licence {name}:\n\n{min(copies, key=len)}"
    raise LicenseError(f"{label(crate)} has no file with its licence, {crate['license']}")


def collect() -> str:
    """Returns each different text once, with the crates that have it."""
    crates = [(crate, texts_of(crate)) for crate in linked_crates()]
    all_texts = [text for _, texts in crates for text in texts]
    owners: dict[str, list[str]] = {}
    for crate, texts in crates:
        for text in dict.fromkeys(texts or [standard_text(crate, all_texts)]):
            owners.setdefault(text, []).append(f"{label(crate)} ({crate['license']})")
    if MUSL_LICENSE.exists():
        owners[MUSL_LICENSE.read_text("utf-8").strip()] = ["musl"]
    sections = ("\n".join(["", "=" * 79, *names, "", text, ""]) for text, names in owners.items())
    return INTRODUCTION + "".join(sections)


def bundled() -> bytes | None:
    """Returns the text for a package. If there is none, it says why."""
    if named := os.environ.get("LITEFS_PY_LICENSES"):
        return Path(named).read_bytes()
    try:
        return collect().encode()
    except LicenseError as error:
        print(f"warning: the licences of the crates are left out: {error}", file=sys.stderr)
        return None


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(collect().encode())
    except LicenseError as error:
        sys.exit(f"cannot collect the licences: {error}")
