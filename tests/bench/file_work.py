"""What the benchmark does with ordinary files, in a process of its own. It prints its figures as JSON.

file_work.py steps DIRECTORY ARCHIVE MB    the steps that are compared with other file systems
file_work.py small DIRECTORY ARCHIVE       only those with the small files of the archive
file_work.py large FILE MB              writes and syncs a file
file_work.py many DIRECTORY COUNT          makes small files, a thousand to a directory
file_work.py scatter DIRECTORY COUNT       makes small files in one directory, with names in no order
file_work.py links DIRECTORY COUNT         makes a file with that many names
file_work.py listings DIRECTORY COUNT      lists a directory that many times
file_work.py handles DIRECTORY COUNT PID   reads one name from each of that many handles, and watches a daemon's memory
"""

import json
import os
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median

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


def scatter(directory: str, count: str) -> dict[str, float]:
    def fill() -> None:
        for number in range(int(count)):
            name = f"{number * 0x9E3779B97F4A7C15 % 2**64:016x}"
            file = os.open(f"{directory}/{name}", os.O_WRONLY | os.O_CREAT)
            os.write(file, os.urandom(200))
            os.close(file)

    os.mkdir(directory)
    return {"scatter": rate(int(count), fill)}


def links(directory: str, count: str) -> dict[str, float]:
    def fill() -> None:
        for number in range(1, int(count)):
            os.link(f"{directory}/0", f"{directory}/{number}")

    os.mkdir(directory)
    Path(directory, "0").touch()
    return {"links": rate(int(count), fill)}


def median_seconds(count: str, work: Callable[[], object]) -> float:
    return median(1 / rate(1, work) for _ in range(int(count)))


def listings(directory: str, count: str) -> dict[str, float]:
    return {"seconds": median_seconds(count, lambda: os.listdir(directory))}


def handles(directory: str, count: str, pid: str) -> dict[str, float]:
    def private_bytes() -> int:
        return 1024 * int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0])

    before = private_bytes()
    with ExitStack() as stack:
        seconds = median_seconds(count, lambda: next(stack.enter_context(os.scandir(directory))))
        return {"seconds": seconds, "bytes": max(0, private_bytes() - before) / int(count)}


if __name__ == "__main__":
    commands = (steps, small, large, many, scatter, links, listings, handles)
    command = {one.__name__: one for one in commands}[sys.argv[1]]
    print(json.dumps(command(*sys.argv[2:])))
