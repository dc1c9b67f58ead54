"""Builds outputs of the flake in Nix's sandbox, without the binary cache. `tests/scripts/setup.sh sandbox` installs what
that needs."""

import json
import os
import subprocess
from pathlib import Path

from .lent import TOOLS, Lent

NIX = TOOLS / "nix" / "bin"


class Sandbox:
    """Its store is below `directory`, so the machine's /nix is left alone."""

    def __init__(self, nixpkgs: str, source: Path, directory: Path) -> None:
        lent = Lent()
        description = directory / "lent.json"
        description.write_text(json.dumps(lent.description))
        self.store = directory / "store"
        settings = {
            "store": self.store,
            "sandbox": "true",
            "sandbox-fallback": "false",
            "sandbox-paths": " ".join(lent.mounts),
            "substituters": "",
            "build-hook": "",
            "build-users-group": "",
            "fsync-metadata": "false",
            "max-jobs": "1",
            "cores": os.environ.get("CARGO_BUILD_JOBS", "0"),
        }
        self.command = [NIX / "nix-build", "--no-out-link", Path(__file__).with_name("nixpkgs.nix")]
        for name, value in settings.items():
            self.command += ["--option", name, value]
        for name, path in {"nixpkgs": nixpkgs, "source": source, "lent": description}.items():
            self.command += ["--arg", name, path]

    def build(self, attribute: str) -> Path:
        """Returns the output's directory. The build's log goes to the standard error."""
        built = subprocess.check_output([*self.command, "--attr", attribute], text=True)
        return self.outside(Path(built.strip()))

    def outside(self, path: Path) -> Path:
        """Where a path of the store is on this machine."""
        return self.store / path.relative_to("/")
