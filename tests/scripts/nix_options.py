"""Prints docs/reference/nix-options.md, the options of the NixOS module.

    tests/scripts/nix_options.py > docs/reference/nix-options.md

It needs a copy of nixpkgs (nixpkgs.py), whose `lib` is enough. A test compares the page with the module.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from nixpkgs import MISSING, find, instantiate

ROOT = Path(__file__).resolve().parents[2]
EVALUATE = ROOT / "tests/packaging/nix/evaluate.nix"
MODULE = '{ networking.hostName = "n1"; }'
OURS = "services.litefs-py."
HEAD = """# Options of the NixOS module

This page lists the options below `services.litefs-py`. [NixOS](../install/nixos.md) explains how to use them together.

<!-- Made by tests/scripts/nix_options.py from the module. Do not edit. -->
"""


def evaluate(nixpkgs, module, scratch, cross=False, entry=ROOT / "nixos/module.nix"):
    """Evaluates the module with a temporary store in `scratch`. With `cross`, another architecture builds the
    system. `entry` is the part of our module that is imported."""
    stores = {
        name: str(Path(scratch) / name)
        for name in ("NIX_STATE_DIR", "NIX_LOG_DIR", "NIX_LOCALSTATE_DIR")
    }
    store = ["--option", "store", str(Path(scratch) / "store")]
    arguments = [
        "--arg",
        "nixpkgs",
        nixpkgs,
        "--arg",
        "module",
        module,
        "--arg",
        "entry",
        str(entry),
    ]
    arguments += ["--arg", "cross", "true" if cross else "false", str(EVALUATE)]
    done = subprocess.run(
        [instantiate(), *store, "--eval", "--strict", "--json", *arguments],
        capture_output=True,
        text=True,
        timeout=120,
        env={**os.environ, "NIX_REMOTE": "local", **stores},
    )
    if done.returncode:
        raise RuntimeError(done.stderr)
    return json.loads(done.stdout)


def page(options):
    """The options, in the order of their names."""
    parts = [HEAD]
    for option in sorted(options, key=lambda option: option["name"]):
        if not option["name"].startswith(OURS):
            continue
        parts.append(f"## `{option['name']}`\n")
        # Roles are markup of the nixpkgs manual.
        parts.append(re.sub(r"\{\w+\}(?=`)", "", option["description"].strip()) + "\n")
        facts = [f"- Type: {option['type']}"]
        for what in ("default", "example"):
            if option[what] is not None:
                facts.append(f"- {what.capitalize()}: `{' '.join(option[what].split())}`")
        parts.append("\n".join(facts) + "\n")
    return "\n".join(parts)


def main():
    nixpkgs = find()
    if not nixpkgs:
        sys.exit(MISSING)
    with tempfile.TemporaryDirectory() as scratch:
        print(page(evaluate(nixpkgs, MODULE, scratch)["options"]), end="")


if __name__ == "__main__":
    main()
