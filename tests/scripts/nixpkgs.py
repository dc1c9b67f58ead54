"""The copy of nixpkgs that the tests evaluate with, and a Nix for it. `tests/scripts/setup.sh nixpkgs` installs both."""

import os
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[2] / "target" / "tools"
# The reason of each test that is skipped without it.
MISSING = "LITEFS_PY_TEST_NIXPKGS names no copy of nixpkgs"


def find() -> str | None:
    """Returns the copy that LITEFS_PY_TEST_NIXPKGS names, or else the locked one if Nix has fetched it."""
    if named := os.environ.get("LITEFS_PY_TEST_NIXPKGS"):
        return named
    fetched = TOOLS / "nixpkgs" / "source"
    return str(fetched.resolve()) if fetched.exists() else None


def instantiate() -> str:
    """Returns the program `nix-instantiate`. That of Debian 12 is too old for a whole nixpkgs."""
    newer = TOOLS / "nix" / "bin" / "nix-instantiate"
    return str(newer) if newer.exists() else "nix-instantiate"
