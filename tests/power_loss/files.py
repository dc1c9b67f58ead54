"""Ordinary files through power losses.

files.py write LOG MOUNT    writes and renames files until it is killed; LOG has those that were answered
files.py check LOGS MOUNT   each file of the logs in this directory is there, and every file is whole
"""

import contextlib
import itertools
import random
import sys
import time
from pathlib import Path


def content(name):
    chance = random.Random(name)
    return chance.randbytes(chance.choice([10, 500, 5000, 70_000, 300_000]))


def write(log, directory):
    with log.open("a", buffering=1) as answered:
        for number in itertools.count():
            name = f"{log.name}-{number}"
            with contextlib.suppress(OSError):
                (directory / f"{name}.new").write_bytes(content(name))
                (directory / f"{name}.new").rename(directory / name)
                answered.write(f"{name}\n")
            time.sleep(0.1)


def check(logs, directory):
    answered = {name for log in logs.glob("*/files-*") for name in log.read_text().split()}
    found = {path.name: path.read_bytes() for path in directory.glob("files-*")}
    assert answered <= found.keys(), f"lost: {answered - found.keys()}"
    for name, there in found.items():
        was_not_closed = name.endswith(".new") and not there
        assert was_not_closed or there == content(name.removesuffix(".new")), name
    print(len(answered))


if __name__ == "__main__":
    {"write": write, "check": check}[sys.argv[1]](*map(Path, sys.argv[2:]))
