"""`make test` and `make demo` say in one line what a machine lacks, and ask for nothing else."""

import shutil
import subprocess
import sys

import pytest
from runner import ROOT


def make(target, directory, *programs):
    """Runs the target on a machine that has only these programs. They do nothing, except for the real Python."""
    for name in ("bash", "dirname", "make"):
        (directory / name).symlink_to(shutil.which(name))
    for name in programs:
        script = f'exec "{sys.executable}" "$@"' if name == "python3" else 'echo "$0 was called"'
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    return subprocess.run(
        ["make", target], cwd=ROOT, env={"PATH": str(directory)}, capture_output=True, text=True
    )


def lacking(done):
    assert done.returncode != 0
    assert done.stdout == ""
    line, _error_of_make = done.stderr.splitlines()
    return line.partition(" lacks: ")[2].split(", ")


def test_make_test_asks_for_rust_a_c_compiler_and_python(tmp_path):
    wanted = ["Rust 1.100 or later (https://rustup.rs)", "a C compiler", "Python 3.11 or later"]
    assert lacking(make("test", tmp_path)) == wanted


@pytest.mark.parametrize(
    ("programs", "wanted"),
    [
        (["cargo", "cc", "python3"], ["the sqlite3 shell"]),
        (["cargo", "sqlite3"], ["a C compiler", "Python 3.11 or later"]),
    ],
)
def test_make_demo_names_what_is_missing_before_it_builds(tmp_path, programs, wanted):
    named = lacking(make("demo", tmp_path, "fusermount3", *programs))
    # Whether this machine can mount is not up to the test.
    assert [one for one in named if "/dev/fuse" not in one and "CAP_" not in one] == wanted
