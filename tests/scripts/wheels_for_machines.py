#!/usr/bin/env python3
"""Builds the wheels of litefs-py and litefs-django, and installs them with Django into target/site, for the Python
of the machines in vm-tests. It needs python/.venv and .venv.

    tests/scripts/wheels_for_machines.py [--debian 13]
"""

import argparse
import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SITE, WHEELS = ROOT / "target" / "site", ROOT / "target" / "site-wheels"
# The Python of each release of Debian. Some dependencies are compiled for one version.
PYTHONS = {"12": "3.11", "13": "3.13"}
DJANGO = "django>=5.2,<5.3"


def main():
    arguments = argparse.ArgumentParser(
        description="Installs the wheels and Django into target/site."
    )
    arguments.add_argument("--debian", choices=PYTHONS, default="12", help="the machines' release")
    python = PYTHONS[arguments.parse_args().debian]
    for directory in (SITE, WHEELS):
        shutil.rmtree(directory, ignore_errors=True)
    program = os.environ["LITEFS_PY_STATIC"]
    for package in ("litefs-py", "litefs-django"):
        build = [
            ROOT / "python/.venv/bin/python",
            "-m",
            "hatchling",
            "build",
            "-t",
            "wheel",
            "-d",
            WHEELS,
        ]
        # The machines have LiteFS from the Debian package.
        environment = {**os.environ, "LITEFS_PY_BINARY": program, "LITEFS_PY_LITEFS": "none"}
        subprocess.run(build, cwd=ROOT / "python" / package, check=True, env=environment)
    install = [
        ROOT / ".venv/bin/python",
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
    ]
    place = ["--target", SITE, "--python-version", python, "--only-binary=:all:"]
    subprocess.run([*install, *place, DJANGO, *WHEELS.glob("*.whl")], check=True)


if __name__ == "__main__":
    main()
