"""Applications that write ordinary files, and record which of that was acknowledged. checker/files.py judges it.

file_worker.py SPEC           runs one workload until SIGTERM
file_worker.py show DIRECTORY    prints what the files of all workloads hold, as JSON
"""

import fcntl
import json
import mmap
import os
import signal
import sqlite3
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from checker.files import CELL, cell

# Each node has a cell of the shared file for each tick. A writer pauses for longer than a tick, seconds.
TICK = 0.1
# The files that stay open have room for so many cells.
ROOM = 1 << 14
# The program that counts ends after so many failures in a row, and is started again.
FAILURES = 3
COUNTERS = ("counter", "counter-too")
# A database in the directory, with a row for some of its files. Each row is written after its file.
UPLOADS = "uploads.db"


def content(name):
    """It fills some pieces, or a small block. Every 25th file has more than one block."""
    number = int(name.split("-")[1])
    return name.encode() * (
        (4 << 20) // len(name) + 9000 if number % 25 == 5 else 1 + number**5 % 20_000
    )


def count_in(data):
    return int(data or 0)


@contextmanager
def opened(path, flags, **options):
    """A close that fails is an error."""
    descriptor = os.open(path, flags | os.O_CREAT, 0o644, **options)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


class Gate:
    """Lets a fault stop a worker in the middle of an operation. It is a file beside the histories."""

    def __init__(self, directory, workload, node):
        self.closed = directory / f"gate-{workload}-{node}"
        self.reached = self.closed.with_suffix(".reached")

    def close(self):
        self.closed.touch()

    def is_reached(self):
        return self.reached.exists()

    def open(self):
        self.closed.unlink(missing_ok=True)
        self.reached.unlink(missing_ok=True)

    def go_through(self):
        with suppress(FileNotFoundError):
            self.closed.rename(self.reached)
        while self.is_reached():
            time.sleep(0.01)


class Worker:
    def __init__(self, spec, history):
        self.spec, self.history = spec, history
        self.directory = Path(spec["mount"]) / spec["db"]
        self.gate = Gate(Path(spec["history"]).parent, spec["workload"], spec["node"])
        self.number = 0
        self.stop = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: self.stop.set())

    def turns(self, pause):
        """Yields a new name for each turn."""
        while not self.stop.wait(pause):
            self.number += 1
            yield f"{self.spec['wid']}-{self.number}"

    def note(self, **line):
        print(json.dumps({**line, "t": time.monotonic_ns()}), file=self.history)

    def attempt(self, kind, action, *arguments, **facts):
        """Records an operation, and returns whether it was acknowledged."""
        self.note(i={"f": kind, "n": self.number, **facts})
        try:
            value = action(*arguments)
        except OSError as error:
            self.note(s="unknown", e=str(error))
            return False
        self.note(s="ok", v=value)
        return True

    def write_and_close(self, file, flags, name, at=0):
        with opened(self.directory / file, flags) as descriptor:
            os.lseek(descriptor, at * CELL, os.SEEK_SET)
            os.write(descriptor, cell(name).encode())
            self.gate.go_through()


def files(worker):
    """Makes files under their final names by a rename, and appends to a log that all share."""

    def make(name):
        (worker.directory / f"new-{name}").write_bytes(content(name))
        os.rename(worker.directory / f"new-{name}", worker.directory / name)

    def add_row(name):
        uri = f"file:{worker.directory / UPLOADS}?mode=rw"
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, 0.5, uri=True)) as db, db:
            db.execute("INSERT INTO uploads VALUES (?)", [name])

    for name in worker.turns(0.05):
        if worker.attempt("file", make, name):
            worker.attempt("append", worker.write_and_close, "log", os.O_WRONLY | os.O_APPEND, name)
            add_row(name)


def ranges(worker):
    """Writes cells of a file that all share. Those of the other nodes lie between them."""
    spec = worker.spec
    for name in worker.turns(1.5 * TICK):
        at = int((time.monotonic() - spec["origin"]) / TICK) * spec["lanes"] + spec["lane"]
        worker.attempt("range", worker.write_and_close, "ranges", os.O_WRONLY, name, at, at=at)


def counter(worker):
    """Counts under `flock`. The count is the larger of two numbers: one is in the locked file, the other in a second
    file. Each increment writes one of them, so it is whole without the other.

    The process stays with one mount. A lock that it had when its mount ended lasts as long as the process, so on the
    next mount it would wait for itself."""
    directory, failures = None, 0

    def increment():
        nonlocal directory
        directory = directory or os.open(worker.directory, os.O_PATH)
        with ExitStack() as stack:
            locked = stack.enter_context(opened(COUNTERS[0], os.O_RDWR, dir_fd=directory))
            fcntl.flock(locked, fcntl.LOCK_EX)
            second = stack.enter_context(opened(COUNTERS[1], os.O_RDWR, dir_fd=directory))
            value = 1 + max(count_in(os.pread(file, CELL, 0)) for file in (second, locked))
            worker.gate.go_through()
            if worker.number % 3:
                os.pwrite(second, cell(value).encode(), 0)
            else:
                os.pwrite(locked, cell(value).encode(), 0)
                os.fsync(locked)
        return value

    for _ in worker.turns(0.2):
        failures = 0 if worker.attempt("count", increment) else failures + 1
        if failures == FAILURES:
            return


def stays_open(worker):
    """Writes one file by `write` and another through a mapping. It neither syncs nor closes them."""

    def store(name):
        at, data = worker.number * CELL, cell(name).encode()
        os.pwrite(written, data, at)
        mapping[at : at + CELL] = data

    paths = [worker.directory / name for name in open_files(worker.spec["wid"])]
    try:
        written, mapped = (os.open(path, os.O_RDWR | os.O_CREAT, 0o644) for path in paths)
        os.ftruncate(mapped, ROOM * CELL)
        mapping = mmap.mmap(mapped, ROOM * CELL)
    except OSError:
        return
    for name in worker.turns(0.05):
        if not worker.attempt("store", store, name, at=worker.number):
            return


def open_files(wid):
    return f"written-{wid}", f"mapped-{wid}"


WORKLOADS = {"files": files, "ranges": ranges, "flock": counter, "open": stays_open}


def show(directory):
    def text(name):
        return (
            (directory / name).read_bytes().decode("latin-1") if (directory / name).exists() else ""
        )

    whole = {
        path.name: path.read_bytes() == content(path.name) for path in directory.glob("[0-9]*")
    }
    count = max(count_in(text(name)) for name in COUNTERS)
    return {"files": whole, "log": text("log"), "ranges": text("ranges"), "counter": count}


def main():
    if sys.argv[1] == "show":
        print(json.dumps(show(Path(sys.argv[2]))))
        return
    spec = json.loads(sys.argv[1])
    with open(spec["history"], "a", 1) as history:
        WORKLOADS[spec["workload"]](Worker(spec, history))


if __name__ == "__main__":
    main()
