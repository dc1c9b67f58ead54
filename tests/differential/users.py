"""A user is a process that runs one program on the file, one call at a time."""

import faulthandler
import multiprocessing
import os
import shutil
import signal
import tempfile
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

from copiers import COPIERS, cp
from stores import STORES

from harness import LONG, Hung, die_with_parent, isolation
from harness.processes import TIMEOUT_FACTOR

FILE = "data.db"
# Bit 4 of the page count in SQLite's header. Without it, a new file seems to have 6 pages.
PAGE_COUNT_OFFSET, PAGE_COUNT_BIT = 31, 0x10


@dataclass(frozen=True)
class Outcome:
    """The entries that a call has acknowledged or read, or else its error."""

    keys: tuple[int, ...] = ()
    error: str | None = None

    def agrees_with(self, other: "Outcome") -> bool:
        return self.keys == other.keys and (self.error is None) == (other.error is None)

    def __str__(self) -> str:
        first = sum(key < 0 for key in self.keys)
        later = [key for key in self.keys if key >= 0]
        return self.error or f"ok {f'{first} + ' * bool(first)}{later or ''}"


@dataclass(frozen=True)
class Role:
    program: str
    # The program that has made the file, and can read its copies.
    owner: str
    directory: Path
    # A local directory for copies.
    scratch: Path
    # If there is one, the program sees nothing but the file, which is bound into this directory.
    container: Path | None = None


class Session:
    """What happens in the process of a user."""

    def __init__(self, role: Role) -> None:
        self.role, self.store = role, None
        self.directory = role.container or role.directory
        self.path = self.directory / FILE
        if role.container:
            isolation.call("unshare", isolation.CLONE_NEWNS)
            isolation.mount(None, "/", None, isolation.MS_REC | isolation.MS_PRIVATE)
            if not self.path.exists():
                self.path.touch()
            isolation.mount(role.directory / FILE, self.path, None, isolation.MS_BIND)

    def call(self, name: str, key: int) -> list[int]:
        if own := getattr(self, name, None):
            return own() or []
        self.store = self.store or STORES[self.role.program](self.path)
        return getattr(self.store, name)(key)

    def close(self) -> None:
        store, self.store = self.store, None
        if store:
            store.close()

    def new_directory(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.role.scratch))

    def bring(self) -> list[int]:
        """Creates the file elsewhere, and copies it here."""
        made = self.new_directory()
        with closing(STORES[self.role.owner](made / FILE)) as store:
            keys = store.create(0)
        cp(made, os.listdir(made), self.directory)
        return keys

    def flip(self) -> None:
        """Damages the header of a closed SQLite database, or puts it right again."""
        with open(self.path, "r+b", buffering=0) as file:
            (byte,) = os.pread(file.fileno(), 1, PAGE_COUNT_OFFSET)
            os.pwrite(file.fileno(), bytes([byte ^ PAGE_COUNT_BIT]), PAGE_COUNT_OFFSET)

    def saved(self, names: list[str]) -> Path:
        copy = self.new_directory()
        COPIERS[self.role.program](self.directory, names, copy)
        return copy

    def read_copy(self, copy: Path) -> list[int]:
        """The copier has reported success, so a copy that cannot be read counts as an empty one."""
        try:
            with closing(STORES[self.role.owner](copy / FILE)) as store:
                return store.read(0)
        except Exception:
            return []
        finally:
            shutil.rmtree(copy)

    def copy(self) -> list[int]:
        return self.read_copy(self.saved(["."]))

    def copy_file(self) -> list[int]:
        return self.read_copy(self.saved([FILE]))

    def put_back(self) -> None:
        """Overwrites the files with a copy of them."""
        copy = self.saved(["."])
        COPIERS[self.role.program](copy, os.listdir(copy), self.directory)


def serve(role: Role, pipe: Connection) -> None:
    die_with_parent(signal.SIGKILL)
    faulthandler.disable()
    session = Session(role)
    while True:
        name, key = pipe.recv()
        try:
            pipe.send(Outcome(tuple(session.call(name, key))))
        except Exception as error:
            pipe.send(Outcome(error=f"{type(error).__name__}: {error}"))


class User:
    """Its process begins with its first call. It is forked, because loading the programs takes longer than a run."""

    def __init__(self, role: Role) -> None:
        self.role, self.process = role, None

    def call(self, name: str, key: int = 0) -> Outcome:
        if name == "kill":
            self.kill()
            return Outcome()
        if self.process is None:
            self.pipe, theirs = multiprocessing.Pipe()
            context = multiprocessing.get_context("fork")
            self.process = context.Process(target=serve, args=(self.role, theirs), daemon=True)
            with theirs:
                self.process.start()
        self.pipe.send((name, key))
        if not self.pipe.poll(LONG * TIMEOUT_FACTOR):
            raise Hung(f"{self.role.program} gave no answer to {name} in {LONG} s")
        try:
            return self.pipe.recv()
        except EOFError:
            # A mapping reports an error with SIGBUS.
            return Outcome(error=f"the process has ended with {self.kill()}")

    def kill(self) -> int | None:
        """Returns the exit code of the process, if there was one."""
        process, self.process = self.process, None
        if process is None:
            return None
        process.kill()
        process.join(LONG * TIMEOUT_FACTOR)
        self.pipe.close()
        if process.exitcode is None:
            raise Hung(f"{self.role.program} does not end: it waits for the mount")
        return process.exitcode
