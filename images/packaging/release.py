#!/usr/bin/env python3
"""Builds all that a user would download into target/download, with SHA256SUMS. It publishes nothing.

    images/packaging/release.py                           what `make release` runs
    images/packaging/release.py --program aarch64=FILE    takes a static program that is built already

The directory appears only when it is complete. This needs root on an x86-64 Debian, because of the disk image, and what
`make release` installs. tests/packaging/test_release.py checks the result. Standard library only.
"""

import argparse
import gzip
import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import oci
from common import (
    ARCHITECTURES,
    HOST,
    LEVEL,
    ROOT,
    build_litefs,
    check_static,
    crate_licenses,
    emulator,
    named,
    script,
    time_of_the_source,
    version,
)

wheels = script("python/tools/wheels.py")

HERE = Path(__file__).resolve().parent
DIRECTORY = ROOT / "target" / "download"
SUMS = "SHA256SUMS"
# The licences of the crates are collected once, for all downloads.
LICENSES = ROOT / "target" / crate_licenses.NAME
# This interpreter has hatchling.
PYTHON = ROOT / "python" / ".venv" / "bin" / "python"


def files_of(machine: str) -> dict[str, str]:
    """Returns the names of the files for an architecture, by their kinds."""
    architecture = ARCHITECTURES[machine]
    tag = f"manylinux_2_17_{machine}.manylinux2014_{machine}.musllinux_1_1_{machine}"
    return {
        "archive": f"litefs-py_{version()}_{architecture}.tar.gz",
        "deb": f"litefs-py_{version()}-1_{architecture}.deb",
        "oci": f"litefs-py_{version()}_{architecture}.oci.tar",
        "wheel": f"litefs_py-{version()}-py3-none-{tag}.whl",
    }


def expected() -> set[str]:
    return {
        *(name for machine in ARCHITECTURES for name in files_of(machine).values()),
        f"litefs-py_{version()}-1_amd64.qcow2",
        f"litefs_py-{version()}.tar.gz",
        f"litefs_py-{version()}-py3-none-any.whl",
        f"litefs_django-{version()}-py3-none-any.whl",
        f"litefs_fastapi-{version()}-py3-none-any.whl",
    }


def lacking(to_compile: list[str]) -> list[str]:
    """Returns all that this machine lacks for a release."""
    tools = ["dpkg-deb", "readelf", "go", "cargo"] + ["rustc"] * bool(to_compile)
    found = [tool for tool in tools if not shutil.which(tool)]
    if shutil.which("rustc"):
        found += [reason for machine in to_compile if (reason := wheels.missing(machine))]
    if not PYTHON.exists():
        found.append(f"{named(PYTHON)} (tests/scripts/setup.sh uv)")
    checks = [oci.certificates, *(lambda one=one: emulator(one) for one in ARCHITECTURES)]
    for check in checks:
        try:
            check()
        except SystemExit as missing:
            found.append(str(missing))
    command = [sys.executable, HERE / "qcow2.py", "--missing"]
    if missing := subprocess.check_output(command, text=True).strip():
        found.append(f"{missing}, for the disk image")
    return found


def write_archive(program: Path, litefs: build_litefs.Litefs, archive: Path, seconds: int) -> None:
    """Packs the static programs for a prefix such as /usr/local. It lists no directory, so that those keep their modes."""
    files = {
        "bin/litefs-py": (program, 0o755),
        "lib/litefs-py/litefs": (litefs.program, 0o755),
        "share/doc/litefs-py/LICENSE": (ROOT / "LICENSE", 0o644),
        f"share/doc/litefs-py/{crate_licenses.NAME}": (LICENSES, 0o644),
        f"share/doc/litefs-py/{build_litefs.LICENSES}": (litefs.licenses, 0o644),
    }
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for name, (source, mode) in files.items():
            data = source.read_bytes()
            info = oci.entry(name, tarfile.REGTYPE, mode, seconds, len(data))
            tar.addfile(info, io.BytesIO(data))
    archive.write_bytes(gzip.compress(packed.getvalue(), LEVEL, mtime=0))


def pack(
    machine: str, program: Path, litefs: build_litefs.Litefs, directory: Path, seconds: int
) -> None:
    """Makes the files for one architecture. The host's turn also makes those that fit every architecture."""
    check_static(program, machine)
    names = files_of(machine)
    environment = {
        **os.environ,
        "LITEFS_PY_ARCH": machine,
        "LITEFS_PY_STATIC": str(program),
        "LITEFS_PY_LITEFS": str(litefs.program),
        "LITEFS_PY_LITEFS_LICENSES": str(litefs.licenses),
        "LITEFS_PY_LICENSES": str(LICENSES),
        "LITEFS_PY_PACKAGES": str(directory),
        "SOURCE_DATE_EPOCH": str(seconds),
    }
    write_archive(program, litefs, directory / names["archive"], seconds)
    commands = [
        [sys.executable, HERE / "deb.py"],
        [sys.executable, HERE / "oci.py"],
        [PYTHON, wheels.__file__, "--arch", machine, "--program", program, "--into", directory],
    ]
    if machine == HOST:
        commands.append([sys.executable, HERE / "qcow2.py", "--package", directory / names["deb"]])
    for command in commands:
        subprocess.run(command, check=True, env=environment)


def write_sums(directory: Path) -> None:
    """Lists the files as sha256sum(1) does, if they are exactly those of a release."""
    found = {path.name for path in directory.iterdir()}
    if found != expected():
        missing, extra = sorted(expected() - found), sorted(found - expected())
        raise SystemExit(f"no release was made: missing files {missing}, unexpected files {extra}")
    lines = []
    for name in sorted(found):
        with (directory / name).open("rb") as file:
            lines.append(f"{hashlib.file_digest(file, 'sha256').hexdigest()}  {name}\n")
    (directory / SUMS).write_text("".join(lines))


def make(programs: dict[str, Path]) -> None:
    if missing := lacking([machine for machine in ARCHITECTURES if machine not in programs]):
        raise SystemExit("\n- ".join(["for a release, this machine lacks:", *missing]))
    part = DIRECTORY.with_suffix(".part")
    for stale in (DIRECTORY, part):
        if stale.exists():
            shutil.rmtree(stale)
    # Go comes first, because it takes less time to fail than Cargo. Unlike a single package, a release needs LiteFS.
    engines = {machine: build_litefs.build(machine) for machine in ARCHITECTURES}
    for machine in ARCHITECTURES:
        oci.fusermount(machine)
    seconds = time_of_the_source()
    part.mkdir(parents=True)
    try:
        LICENSES.write_text(crate_licenses.collect(), "utf-8")
        for machine, litefs in engines.items():
            program = programs.get(machine) or wheels.build(machine, "dist", "")
            pack(machine, program.absolute(), litefs, part, seconds)
        write_sums(part)
        part.rename(DIRECTORY)
    finally:
        shutil.rmtree(part, ignore_errors=True)


def machine_and_program(text: str) -> tuple[str, Path]:
    machine, _, name = text.partition("=")
    if machine not in ARCHITECTURES:
        raise argparse.ArgumentTypeError(f"{machine} is not one of {', '.join(ARCHITECTURES)}")
    check_static(Path(name), machine)
    return machine, Path(name)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    arguments.add_argument(
        "--program",
        type=machine_and_program,
        action="append",
        default=[],
        metavar="MACHINE=FILE",
        help="a static program that is built already",
    )
    try:
        make(dict(arguments.parse_args().program))
    except (build_litefs.BuildError, crate_licenses.LicenseError) as error:
        raise SystemExit(f"no release was made: {error}") from None
    except subprocess.CalledProcessError as error:
        command = " ".join(map(str, error.cmd))
        raise SystemExit(f"no release was made: `{command}` has failed") from None
    print(f"\n{named(DIRECTORY)} is complete:")
    for path in sorted(DIRECTORY.iterdir()):
        print(f"{path.stat().st_size / 1e6:8.1f} MB  {path.name}")


if __name__ == "__main__":
    main()
