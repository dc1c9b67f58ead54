"""What this machine lends to Nix's sandbox, in place of the programs of nixpkgs.

The sandbox has no /usr, so that a test which needs one fails as it would elsewhere. Ours is at /lent/usr there.
"""

import os
import re
import shutil
import subprocess
from importlib import metadata
from pathlib import Path

from conftest import ROOT
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

TOOLS = ROOT / "target" / "tools"
# Debian's packages with the programs of pkgs/stdenv/generic/common-path.nix.
STDENV = (
    "coreutils findutils diffutils sed grep tar gzip bzip2 make bash patch xz-utils file patchelf"
)
BINUTILS = "ar as ld nm objcopy objdump ranlib readelf size strings strip"


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, cwd=ROOT).strip()


def programs_of(packages: list[str]) -> list[Path]:
    files = map(Path, output("dpkg-query", "--listfiles", *packages).splitlines())
    return [file for file in files if file.parent.name == "bin"]


def distributions(prefix: Path, version: str) -> dict[str, dict]:
    """The Python packages below `prefix`, each with its files and the others that it needs."""
    site = prefix / f"lib/python{version}/site-packages"
    markers = {"python_version": version, "python_full_version": f"{version}.0", "extra": ""}
    return {
        canonicalize_name(found.name): {
            "version": found.version,
            "files": [os.path.relpath(site / file, prefix) for file in found.files],
            "dependencies": [
                canonicalize_name(needed.name)
                for needed in map(Requirement, found.requires or [])
                if not needed.marker or needed.marker.evaluate(markers)
            ],
        }
        for found in metadata.distributions(path=[str(site)])
    }


class Lent:
    """`description` is what nixpkgs.nix reads, and `mounts` is the value for Nix's setting `sandbox-paths`."""

    def __init__(self) -> None:
        self.mounts = ["/lent/usr=/usr", f"/bin/sh={Path('/bin/sh').resolve()}"]
        for directory in ("/lib", "/lib64", "/lent/lib", "/lent/lib64"):
            self.mounts.append(f"{directory}=/usr/{Path(directory).name}?")
        rust = self.path(output("rustc", "--print=sysroot"))
        musl = f"{os.uname().machine}-linux-musl"
        litefs = (TOOLS / "bin/litefs").resolve()
        cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
        self.description = {
            "programs": {
                "stdenv": self.programs(*programs_of(STDENV.split()), "awk")
                | {"sh": self.path("/bin/bash")},
                "binutils": self.programs(*BINUTILS.split()),
                "rustc": {"rustc": f"{rust}/bin/rustc"},
                "clippy": {
                    name: f"{rust}/bin/{name}" for name in ("cargo-clippy", "clippy-driver")
                },
                "jq": self.programs("jq"),
                "pigz": self.programs("pigz"),
                "deadnix": self.programs(TOOLS / "bin/deadnix"),
                "nixfmt": self.programs(TOOLS / "bin/nixfmt"),
                "shellcheck": self.programs(ROOT / ".venv/bin/shellcheck"),
            },
            "versions": {
                "binutils": output("ld", "--version").splitlines()[0].split()[-1],
                "gcc": output("/usr/bin/gcc", "-dumpfullversion"),
                "rust": output("rustc", "--version").split()[1],
            },
            "cargo": f"{rust}/bin/cargo",
            "certificates": self.path("/etc/ssl/certs/ca-certificates.crt"),
            "fusermount": self.path("/usr/bin/fusermount3"),
            "gcc": self.path("/usr/bin/gcc"),
            "perl": self.path("/usr/bin/perl"),
            "perlLibraries": ":".join(
                self.path(directory)
                for directory in output("/usr/bin/perl", "-e", 'print "@INC"').split()
                if directory.startswith("/usr/")
            ),
            "musl": {
                "lib": self.path(f"/usr/lib/{musl}"),
                "include": self.path(f"/usr/include/{musl}"),
                "licence": self.path("/usr/share/doc/musl/copyright"),
            },
            "litefs": {
                "program": self.path(litefs),
                "licences": self.path(litefs.with_name("LiteFS-licenses.txt")),
            },
            "crates": {
                f"crate-{crate.stem}.tar.gz": str(crate)
                for crate in cargo_home.glob("registry/cache/*/*.crate")
            },
            "python": self.python(),
        }

    def path(self, outside: str | Path) -> str:
        """Lends a file or a directory, and returns its path in the sandbox."""
        real = Path(outside).resolve()
        if real.is_relative_to("/usr"):
            return f"/lent{real}"
        self.mounts.append(str(real))
        return str(real)

    def programs(self, *programs: str | Path) -> dict[str, str]:
        return {Path(program).name: self.path(shutil.which(program)) for program in programs}

    def python(self) -> dict:
        prefix, packages = TOOLS / "nix-python", (TOOLS / "nix-python-packages").resolve()
        version = re.search(r"\d+\.\d+", output(prefix / "bin/python", "--version"))[0]
        return {
            "version": version,
            "prefix": self.path(prefix),
            "packages": self.path(packages),
            "distributions": distributions(packages, version),
        }
