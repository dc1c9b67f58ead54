"""What the benchmark does with ordinary files, in a process of its own. It prints rates a second, as JSON.

file_work.py steps DIRECTORY ARCHIVE MB    the steps that are compared with other file systems
file_work.py small DIRECTORY ARCHIVE       only those with the small files of the archive
file_work.py large FILE MB              writes and syncs a file
file_work.py many DIRECTORY COUNT          makes small files, a thousand to a directory
"""

import json
import os
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SYNCED_FILES = 400
TARS = 8


def rate(amount: float, work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return amount / (time.monotonic() - began)


def large(path: str, mb: str) -> dict[str, float]:
    """No two megabytes are equal, and none can be compressed."""
    content = bytearray(os.urandom(1_000_000))

    def write() -> None:
        with open(path, "wb", 0) as file:
            for _ in range(int(mb)):
                content[:16] = os.urandom(16)
                file.write(content)
            os.fsync(file)

    return {"write": rate(int(mb), write)}


def write_synced() -> None:
    os.mkdir("synced")
    for number in range(SYNCED_FILES):
        with open(f"synced/{number}", "wb", 0) as file:
            file.write(os.urandom(4000))
            os.fsync(file)


def shell(script: str) -> Callable[[], object]:
    return lambda: subprocess.run(["bash", "-euc", script], stdout=subprocess.DEVNULL, check=True)


def unpack_and_remove(archive: str) -> dict[str, float]:
    with tarfile.open(archive) as opened:
        entries = len(opened.getnames())
    os.environ["ARCHIVE"] = archive
    return {
        "tar": rate(entries, shell('tar xf "$ARCHIVE"')),
        "list": rate(entries, shell("ls -lR sources")),
        "grep": rate(entries, shell("grep -rc abc sources | cat")),
        "remove": rate(entries, shell("rm -r sources")),
    }


def small(directory: str, archive: str) -> dict[str, float]:
    archive = os.path.abspath(archive)
    os.chdir(directory)
    return unpack_and_remove(archive)


def steps(directory: str, archive: str, mb: str) -> dict[str, float]:
    archive = os.path.abspath(archive)
    with tarfile.open(archive) as opened:
        entries = len(opened.getnames())
    os.chdir(directory)
    os.sync()
    rates = large("large", mb)
    shell("cat large")()
    rates["read"] = rate(int(mb), shell("cat large"))
    rates["synced"] = rate(SYNCED_FILES, write_synced)
    rates |= unpack_and_remove(archive)
    tars = f'seq {TARS} | xargs -P {TARS} -I N tar xf "$ARCHIVE" --one-top-level=tar-N'
    rates["tars"] = rate(TARS * entries, shell(tars))
    shell(f"ls -d large synced tar-* | xargs -P {TARS} -n 1 rm -r")()
    return rates


def many(directory: str, count: str) -> dict[str, float]:
    def fill(first: int) -> None:
        (path := Path(directory, str(first))).mkdir(parents=True)
        for number in range(first, min(first + 1000, int(count))):
            (path / str(number)).write_bytes(os.urandom(100))

    with ThreadPoolExecutor(64) as pool:
        return {"many": rate(int(count), lambda: list(pool.map(fill, range(0, int(count), 1000))))}


if __name__ == "__main__":
    command = {one.__name__: one for one in (steps, small, large, many)}[sys.argv[1]]
    print(json.dumps(command(*sys.argv[2:])))
