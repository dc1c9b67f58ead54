"""The inputs of every package: the static program, LiteFS, the version, and one timestamp for all files."""

import importlib.util
import os
import re
import shutil
import subprocess
import tomllib
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).resolve().parents[2]
# The output directory. Tests use another one for their packages, which have a quickly built program.
BUILT = Path(os.environ.get("LITEFS_PY_PACKAGES", ROOT / "target" / "packages"))

# The compression level, from 1 to 9. Tests lower it for speed.
LEVEL = int(os.environ.get("LITEFS_PY_PACKED", "9"))

# Maps Rust's name of an architecture to that of Debian and the OCI.
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
HOST = os.uname().machine
# The architecture that the packages are for.
MACHINE = os.environ.get("LITEFS_PY_ARCH") or HOST


def script(path: str) -> ModuleType:
    """Imports a script of the repository, without making its neighbours importable."""
    spec = importlib.util.spec_from_file_location(Path(path).stem, ROOT / path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


build_litefs = script("python/litefs-py/build_litefs.py")
crate_licenses = script("python/litefs-py/crate_licenses.py")


def architecture():
    if MACHINE not in ARCHITECTURES:
        raise SystemExit(f"there are packages for {' and '.join(ARCHITECTURES)}, not for {MACHINE}")
    return ARCHITECTURES[MACHINE]


def emulator(machine: str) -> list[str]:
    """Returns the words to put before a program for an architecture, so that it runs here."""
    if machine == HOST:
        return []
    found = shutil.which(f"qemu-{machine}-static") or shutil.which(f"qemu-{machine}")
    if found is None:
        raise SystemExit(f"there is no qemu-{machine}-static: install Debian's qemu-user-static")
    return [found]


def packaged_program() -> Path:
    """Returns the program that `make static` builds, or the one that LITEFS_PY_STATIC names.

    For tests, LITEFS_PY_DYNAMIC can name an ordinary build instead. Its package runs only where the C library is at least as
    new as this machine's.
    """
    if dynamic := os.environ.get("LITEFS_PY_DYNAMIC"):
        return Path(dynamic)
    built = ROOT / "target" / f"{MACHINE}-unknown-linux-musl" / "dist" / "litefs-py"
    program = Path(os.environ.get("LITEFS_PY_STATIC", built))
    check_static(program, MACHINE)
    return program


def check_static(program: Path, machine: str) -> None:
    if not program.is_file():
        raise SystemExit(f"there is no {program}: make static")
    if build_litefs.machine_of(program) != machine:
        raise SystemExit(f"{program} is no program for {machine}")
    needed = dynamic_libraries(program)
    if needed:
        raise SystemExit(f"{program} is not static: it needs {', '.join(needed)}")


def litefs_files(place: str) -> dict[str, tuple[bytes, int]]:
    """Returns the content and the mode of LiteFS at that path, and of its licences. Without Go there are no files."""
    litefs = build_litefs.bundled(MACHINE)
    if litefs is None:
        return {}
    check_static(litefs.program, MACHINE)
    files = {place: (litefs.program.read_bytes(), 0o755)}
    if litefs.licenses:
        text = build_litefs.license_text(litefs.licenses)
        files[f"usr/share/doc/litefs-py/{build_litefs.LICENSES}"] = (text, 0o644)
    return files


def license_files() -> dict[str, tuple[bytes, int]]:
    """Returns the content and the mode of our own licence, and of those of the crates. The latter need Cargo."""
    files = {"usr/share/doc/litefs-py/copyright": ((ROOT / "LICENSE").read_bytes(), 0o644)}
    if text := crate_licenses.bundled():
        files[f"usr/share/doc/litefs-py/{crate_licenses.NAME}"] = (text, 0o644)
    return files


def dynamic_libraries(program):
    told = subprocess.run(
        ["readelf", "--dynamic", program], capture_output=True, text=True, check=True
    )
    return re.findall(r"\(NEEDED\).*\[(.+)\]", told.stdout)


def library_files(program: Path) -> dict[str, tuple[bytes, int]]:
    """Returns the content and the mode of the loader and of each library of a program. A static one has none."""
    if not dynamic_libraries(program):
        return {}
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
    # Without this machine's ld.so.cache, the loader finds a library only in its own directories, such as /usr/lib.
    return {
        f"usr/lib/{name}" if name else path.lstrip("/"): (Path(path).read_bytes(), 0o755)
        for name, path in re.findall(r"(?:(\S+) => )?(/\S+) \(0x", listed)
    }


@contextmanager
def made_whole(made):
    """Yields a temporary path, which gets the final name when the file is complete."""
    made.parent.mkdir(parents=True, exist_ok=True)
    part = made.with_name(f"{made.name}.part")
    try:
        yield part
        part.replace(made)
    finally:
        part.unlink(missing_ok=True)


def newest(kind):
    """Returns the newest package of a kind (`deb`, `qcow2`), or None."""
    made = sorted(BUILT.glob(f"litefs-py_*.{kind}"), key=lambda path: path.stat().st_mtime)
    return made[-1] if made else None


def named(made):
    """Returns the path relative to the root of the repository."""
    return made.relative_to(ROOT) if made.is_relative_to(ROOT) else made


def version():
    return tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def time_of_the_source():
    """Returns the Unix time of the commit, so that the same source makes the same package (reproducible-builds.org)."""
    if "SOURCE_DATE_EPOCH" in os.environ:
        return int(os.environ["SOURCE_DATE_EPOCH"])
    told = subprocess.run(
        ["git", "log", "-1", "--format=%ct"], cwd=ROOT, capture_output=True, text=True
    )
    return int(told.stdout) if told.returncode == 0 else 0
