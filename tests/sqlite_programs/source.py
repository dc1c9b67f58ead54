"""Downloads the sources of SQLite's own test programs, and builds them.

The programs come from Debian's source package of SQLite, through apt. The library has three versions: Debian's, the
newest one, which the daemon's crate bundles, and one from before 3.35, which cargo gets from an old version of that
crate. Everything is built once under target/sqlite-programs, and is never committed. `Missing` is raised on a
machine without the tools.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from harness.isolation import installing

ROOT = Path(__file__).resolve().parents[2]
DIRECTORY = ROOT / "target" / "sqlite-programs"
VERSIONS = ["debian", "newest", "old"]
CLIENT = Path(__file__).with_name("client.c")

# This version of libsqlite3-sys bundles SQLite 3.33.0.
OLD_CRATE = "0.20.1"

# Debian's configure detects these flags, but the crates do not set them. Without HAVE_USLEEP, every sleep of SQLite
# takes a whole second.
FLAGS = (
    "-O1 -w -DSQLITE_THREADSAFE=1 -DHAVE_USLEEP=1 -DHAVE_FDATASYNC=1 -DSQLITE_ENABLE_RTREE"
).split()

# The durations of threadtest3 are in its source. This patch reduces them to a fraction.
SHORTER = ("aTest[i].xTest(aTest[i].nMs);", "aTest[i].xTest(aTest[i].nMs*atoi(getenv(\"PERCENT\"))/100);")  # fmt: skip

# stress2 changes the journal mode through a shared cache, and that fails with SQLITE_BUSY on any disk while the cache
# before it is still closing: sqlite3BtreeClose releases its locks only after it has left the list of shared caches.
MODE_CHANGE = '"PRAGMA journal_mode = %q", (i%2) ? "delete" : "wal"\n  );'
MODE_MAY_BE_BUSY = (MODE_CHANGE, MODE_CHANGE + " clear_error(pErr, SQLITE_BUSY);")

# Each patched file begins with this. SCALED multiplies a deadline like those of the harness.
PRELUDE = '#include <stdlib.h>\n#define SCALED(ms) ((ms)*atof(getenv("TIMEOUT_FACTOR")))\n'

# checkpoint_starvation_1 fails unless its WAL grows to 500 frames, which takes about 160 transactions with a checkpoint
# each. This patch doubles its duration until they fit.
STARVATION = "SQLITE_CHECKPOINT_PASSIVE, 0 };\n"
UNTIL_GROWN = (STARVATION, STARVATION + "for(; ctx.nMaxFrame<500 && nMs<=SCALED(16000); nMs*=2)")

# mptester's deadlines in milliseconds: for a lock, for new work, for `--wait`, and for the last tasks.
SCALED_DEADLINES = [
    (f"{before}{ms}", f"{before}SCALED({ms})")
    for before, ms in [
        ("#define DEFAULT_TIMEOUT ", 10000),
        ("totalTime>", 30000),
        ("atoi(azArg[1]) : ", 10000),
        ("waitForClient(0, ", 2000),
    ]
]

PATCHES = {
    "test/threadtest3.c": [SHORTER],
    "test/tt3_checkpoint.c": [UNTIL_GROWN],
    "test/tt3_stress.c": [MODE_MAY_BE_BUSY],
    "mptest/mptest.c": SCALED_DEADLINES,
}


class Missing(Exception):
    """This machine lacks a program. The text says which."""


@dataclass(frozen=True)
class Version:
    """One SQLite, and the programs linked with it."""

    name: str
    number: str
    directory: Path

    def program(self, name: str) -> Path:
        return self.directory / name


def command(*arguments, cwd=None, what="", timeout_seconds: float | None = 900) -> str:
    """Its output. A machine that lacks the program skips the tests; a command that fails is a failure."""
    arguments = [str(argument) for argument in arguments]
    if shutil.which(arguments[0]) is None:
        raise Missing(f"there is no {arguments[0]}")
    done = subprocess.run(
        arguments,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_seconds,
        env={**os.environ, "CARGO_TARGET_DIR": str(DIRECTORY / "cargo")},
    )
    if done.returncode:
        last = (done.stderr.strip() or done.stdout.strip()).splitlines()[-1:]
        raise AssertionError(f"{what or ' '.join(arguments)} failed: {' '.join(last)}")
    return done.stdout


def made_once(directory: Path, make) -> Path:
    """`make` fills a temporary directory, which gets this name when it is complete."""
    with installing(directory):
        if not directory.exists():
            rough = directory.with_name(directory.name + ".rough")
            shutil.rmtree(rough, ignore_errors=True)
            rough.mkdir(parents=True)
            make(rough)
            rough.rename(directory)
    return directory


@cache
def debian_source() -> Path:
    """Debian's source package of sqlite3, unpacked and patched, with the amalgamation made."""
    return made_once(DIRECTORY / "debian", get_debian_source)


def get_debian_source(directory: Path) -> None:
    if not Path("/etc/apt").is_dir():
        raise Missing("no apt on this machine: the programs are of Debian's source package")
    apt = directory / "apt"
    (apt / "lists" / "partial").mkdir(parents=True)
    options = [
        f"-oDir::Etc::sourcelist={apt}/none",
        f"-oDir::Etc::sourceparts={apt}/sources",
        f"-oDir::State::lists={apt}/lists",
        "-oAPT::Sandbox::User=root",
    ]
    write_sources(apt / "sources")
    command("apt-get", "-q", *options, "update", what="apt-get update, of the sources")
    command(
        "apt-get", "-q", *options, "source", "--download-only", "sqlite3",
        cwd=apt, what="apt-get source sqlite3",
    )  # fmt: skip
    descriptions = list(apt.glob("*.dsc"))
    if len(descriptions) != 1:
        raise AssertionError(f"apt-get source brought {len(descriptions)} packages")
    source = directory / "source"
    command("dpkg-source", "--no-check", "-x", descriptions[0], source)
    if shutil.which("tclsh") is None:
        raise Missing("there is no tclsh, which SQLite's build makes the amalgamation with")
    command(source / "configure", "-q", "--disable-tcl", cwd=source)
    command("make", "-s", "sqlite3.c", cwd=source)
    shutil.rmtree(apt)


def write_sources(directory: Path) -> None:
    """The machine's package sources, for source packages; its own configuration stays as it is."""
    directory.mkdir()
    parts = Path("/etc/apt/sources.list.d")
    for file in [Path("/etc/apt/sources.list"), *parts.glob("*.list"), *parts.glob("*.sources")]:
        if not file.exists():
            continue
        text = file.read_text(errors="replace")
        if file.suffix == ".sources":
            text = re.sub(r"^Types:.*$", "Types: deb-src", text, flags=re.MULTILINE)
        else:
            text = re.sub(r"^deb(-src)?\s", "deb-src ", text, flags=re.MULTILINE)
        if "debian" in text:
            (directory / file.name).write_text(text)


def crate_sqlite(manifest: Path) -> Path:
    """The amalgamation in the libsqlite3-sys that this manifest leads to."""
    metadata = json.loads(
        command("cargo", "metadata", "--format-version=1", f"--manifest-path={manifest}")
    )
    found = [p["manifest_path"] for p in metadata["packages"] if p["name"] == "libsqlite3-sys"]
    if len(found) != 1 or not (directory := Path(found[0]).parent / "sqlite3").is_dir():
        raise AssertionError(f"{manifest} leads to {len(found)} libsqlite3-sys with a SQLite in it")
    return directory


def old_manifest() -> Path:
    """Writes the manifest of a package that exists only for its dependency."""
    directory = DIRECTORY / "old-crate"
    (directory / "src").mkdir(parents=True, exist_ok=True)
    (directory / "src" / "lib.rs").write_text("")
    manifest = directory / "Cargo.toml"
    manifest.write_text(
        '[package]\nname = "old-sqlite"\nversion = "0.0.0"\nedition = "2021"\n\n[workspace]\n\n'
        f'[dependencies]\nlibsqlite3-sys = "={OLD_CRATE}"\n'
    )
    return manifest


def amalgamation(name: str) -> Path:
    """The directory with sqlite3.c and sqlite3.h."""
    if name == "debian":
        return debian_source() / "source"
    return crate_sqlite(ROOT / "Cargo.toml" if name == "newest" else old_manifest())


@cache
def version(name: str) -> Version:
    """`debian`, `newest` or `old`, with all programs built."""
    source = debian_source() / "source"
    with installing(DIRECTORY / "crates"):
        sqlite = amalgamation(name)
    number = re.search(r'define SQLITE_VERSION\s+"([\d.]+)"', (sqlite / "sqlite3.h").read_text())
    if number is None:
        raise AssertionError(f"{sqlite}/sqlite3.h names no version")

    def make(directory: Path) -> None:
        build(directory, source, sqlite)

    # A change of this script leads to a new build.
    made = f"{name}-{number[1]}-{abs(hash_of(Path(__file__), CLIENT)) % 10**8}"
    return Version(name, number[1], made_once(DIRECTORY / made, make))


def hash_of(*files: Path) -> int:
    import zlib

    return zlib.crc32(b"".join(file.read_bytes() for file in files))


def build(directory: Path, source: Path, sqlite: Path) -> None:
    library = directory / "sqlite3.o"
    # In `make verify` the compiler only gets the processor time that the tests leave, which may be none for a long time.
    run_compiler = partial(command, "cc", *FLAGS, f"-I{sqlite}", timeout_seconds=None)
    run_compiler("-c", sqlite / "sqlite3.c", "-o", library)
    for name, patches in PATCHES.items():
        text = (source / name).read_text()
        for old, new in patches:
            if old not in text:
                raise AssertionError(f"{name} does not contain {old!r}")
            text = text.replace(old, new)
        (directory / Path(name).name).write_text(PRELUDE + text)
    programs = {
        "mptester": [directory / "mptest.c"],
        "speedtest1": [source / "test" / "speedtest1.c"],
        "kvtest": [source / "test" / "kvtest.c"],
        "threadtest3": [directory / "threadtest3.c", source / "src" / "test_multiplex.c"],
        "client": [CLIENT],
    }
    includes = [f"-I{source}/src", f"-I{source}/test"]
    for name, files in programs.items():
        libraries = ["-lm", "-lpthread", "-ldl"]
        run_compiler(*includes, *files, library, "-o", directory / name, *libraries)


if __name__ == "__main__":
    # `make verify` builds the programs before the tests need them.
    for name in VERSIONS:
        print(amalgamation(name) if "--download" in sys.argv else version(name).directory)
