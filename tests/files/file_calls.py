"""Calls that the programs of these tests make. Each program has this module as `calls`.

Names are relative to the program's directory. The tests' own process takes only constants from here.
"""

import ctypes
import fcntl
import hashlib
import os
import random
import resource
import sqlite3
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

# From <linux/falloc.h>, <linux/fs.h> and <fcntl.h>.
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
RENAME_EXCHANGE, AT_FDCWD = 2, -100

NOBODY = 65534

LIBC = ctypes.CDLL(None, use_errno=True)

# What `load_samples` has read, by name.
samples = {}
# The connections that `connect` has left open, by the name of their database.
connections = {}


# Users


def become_unkillable():
    """Keeps a node without CAP_KILL from ending this process, which can still do all that root can (kill(2))."""
    os.setresuid(NOBODY, 0, NOBODY)


def confine():
    """Makes the directory the root of this process. SQLite opens files by their whole path, and other users than root may
    not pass through the directories above a test's."""
    os.chroot(".")
    os.chdir("/")
    os.setgroups([])


def as_user(user, function, *arguments):
    """Calls the function with the rights of this user, and of the group that has the same number."""
    os.setresgid(user, user, 0)
    os.setresuid(user, user, 0)
    try:
        return function(*arguments)
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)


# Files


def checked(result):
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


@contextmanager
def opened(name, flags=0):
    file = os.open(name, os.O_WRONLY | flags, 0o666)
    try:
        yield file
    finally:
        os.close(file)


chmod, chown, rename, truncate, unlink = os.chmod, os.chown, os.rename, os.truncate, os.unlink


def exchange(one, other):
    checked(LIBC.renameat2(AT_FDCWD, one.encode(), AT_FDCWD, other.encode(), RENAME_EXCHANGE))


def fallocate(name, mode, offset, length):
    with opened(name) as file:
        checked(LIBC.fallocate64(file, mode, ctypes.c_int64(offset), ctypes.c_int64(length)))


def ftruncate(name, size):
    with opened(name) as file:
        os.ftruncate(file, size)
        return os.fstat(file).st_size


def pwrite(name, offset):
    """Writes a text that is longer than the header of a database, and returns whether it is then there."""
    text = b"overwritten " * 20
    with opened(name) as file:
        os.pwrite(file, text, offset)
    return Path(name).read_bytes()[offset:].startswith(text)


def open_and_close(name, flags):
    with opened(name, flags):
        pass


def utime(name, nanoseconds):
    os.utime(name, ns=(nanoseconds, nanoseconds))


def remove(*names):
    for name in names:
        with suppress(FileNotFoundError):
            os.unlink(name)


def load_samples(directory):
    samples.update({path.name: path.read_bytes() for path in Path(directory).iterdir()})


def put(name, content, flags, empties=False):
    """Returns whether the file then has this content."""
    with opened(name, os.O_CREAT | flags) as file:
        if empties:
            os.ftruncate(file, 0)
        os.write(file, content)
    return Path(name).read_bytes() == content


def copy(source, name):
    return put(name, Path(source).read_bytes(), os.O_TRUNC)


def put_as_cp(name, sample):
    return put(name, samples[sample], os.O_TRUNC)


def put_as_node(name, sample):
    """Makes the calls of Node's fs.copyFile and of .NET's File.Copy."""
    return put(name, samples[sample], 0, empties=True)


def put_as_tar(name, sample):
    """Makes the calls of tar, which first removes a file that is in the way."""
    with opened(name, os.O_CREAT | os.O_EXCL) as file:
        os.write(file, samples[sample])
        os.utime(file, (1_000_000_000, 1_000_000_000))
        os.fchmod(file, 0o664)


# SQLite


def rows_of(connection, statement):
    """SQLite does not use the busy timeout when it enters or leaves WAL mode, and a busy node can need longer for the write
    lock than `write.lock_wait`. So this repeats such a statement, as the manual asks of a program."""
    for _ in range(10 if statement.startswith("PRAGMA journal_mode =") else 0):
        try:
            return connection.execute(statement).fetchall()
        except sqlite3.OperationalError as error:
            if not error.sqlite_errorname.startswith("SQLITE_BUSY"):
                raise
            time.sleep(0.02)
    return connection.execute(statement).fetchall()


def answer_of(connection, statements):
    """Returns the rows of the last statement, or the name of SQLite's primary result code."""
    try:
        return [rows_of(connection(), statement) for statement in statements][-1]
    except sqlite3.Error as error:
        return "_".join(error.sqlite_errorname.split("_")[:2])


def connect(name, mode, *statements):
    """Runs the statements on a connection that stays open. `mode` is that of SQLite's URIs."""

    def connection():
        if name not in connections:
            uri = f"file:{name}?mode={mode}"
            connections[name] = sqlite3.connect(uri, 10, isolation_level=None, uri=True)
        return connections[name]

    return answer_of(connection, statements)


def disconnect(name):
    if name in connections:
        connections.pop(name).close()


def sql(name, mode, *statements):
    """Does the same on a connection of its own."""
    try:
        return connect(name, mode, *statements)
    finally:
        disconnect(name)


def random_changes(seed, count):
    """Makes calls that depend only on the seed, and returns the error of each."""
    chance = random.Random(seed)

    def name():
        return chance.choice(["", "d/", "d/e/"]) + chance.choice("abcde")

    def write(flags):
        with opened(name(), flags) as file:
            for _ in range(chance.randrange(3)):
                data = chance.randbytes(chance.choice([1, 100, 4096, 4096, 70_000, 400_000]))
                os.pwrite(file, data, chance.choice([0, 0, 65_000, chance.randrange(300_000)]))
            if chance.random() < 0.2:
                os.ftruncate(file, chance.choice([0, 600, 65_536, 200_000]))
            if chance.random() < 0.1:
                os.fsync(file)

    calls = [
        *[lambda: write(os.O_CREAT)] * 4,
        lambda: write(os.O_CREAT | os.O_TRUNC),
        lambda: write(os.O_CREAT | os.O_APPEND),
        lambda: fallocate(name(), KEEP_SIZE | PUNCH_HOLE, chance.randrange(9000), 140_000),
        lambda: os.makedirs("d/e"),
        lambda: os.rmdir(name()),
        lambda: os.remove(name()),
        lambda: os.rename(name(), name()),
        lambda: exchange(name(), name()),
        lambda: os.link(name(), name(), follow_symlinks=False),
        lambda: os.symlink("a", name()),
        lambda: os.chmod(name(), chance.choice([0o700, 0o755])),
        lambda: os.setxattr(name(), "user.x", b"y", os.XATTR_CREATE),
    ]
    errors = []
    for _ in range(count):
        try:
            chance.choice(calls)()
            errors.append(0)
        except OSError as error:
            errors.append(error.errno)
    return errors


def digest(content):
    return f"{len(content)} bytes, {hashlib.sha256(content).hexdigest()[:12]}"


def dump(content):
    """Describes the schema and the table `t` in these bytes. SQLite does not get to see the file that they are from."""
    if len(content) < 100:
        return digest(content)
    with closing(sqlite3.connect(":memory:")) as connection:
        # A database in memory cannot be in WAL mode, which these two bytes of the header stand for.
        connection.deserialize(content[:18] + b"\1\1" + content[20:])
        connection.text_factory = bytes
        tables = [
            answer_of(lambda: connection, [f"SELECT * FROM {table}"])
            for table in ("sqlite_master", "t")
        ]
    return [
        rows if isinstance(rows, str) else f"{len(rows)} rows, {digest(repr(rows).encode())}"
        for rows in tables
    ]


def survey(dumped=(), unread=(), left_out=()):
    """Describes each file of the directory. The content of those in `dumped` is described by SQL and not by bytes."""
    found = {}
    for name in set(os.listdir()) - set(left_out):
        shown, content = os.stat(name), None
        if name not in unread:
            content = (dump if name in dumped else digest)(Path(name).read_bytes())
        found[name] = {
            "mode": shown.st_mode,
            "owner": [shown.st_uid, shown.st_gid],
            "mtime": shown.st_mtime_ns,
            "content": content,
        }
    return found


# Locks


class Waiters:
    """Threads that wait for the flock of one file. Each has its own descriptor, and arrives after the one before it."""

    def __init__(self, name, count, opened=()):
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        threading.stack_size(256 << 10)
        self.threads, self.turns = [], []
        for number in range(count):
            file = opened[number] if opened else os.open(name, os.O_RDONLY)
            thread = threading.Thread(target=self.take_turn, args=(number, file), daemon=True)
            thread.start()
            self.threads.append(thread)
            while thread.is_alive() and not self.is_in_flock(thread, file):
                time.sleep(0.0002)

    @staticmethod
    def is_in_flock(thread, file):
        """The kernel shows the arguments of the call in which a thread sleeps (proc_pid_syscall(5))."""
        with suppress(FileNotFoundError, ProcessLookupError):
            call = Path(f"/proc/self/task/{thread.native_id}/syscall").read_text()
            return call.split()[1:3] == [hex(file), hex(fcntl.LOCK_EX)]
        return False

    def take_turn(self, number, file):
        fcntl.flock(file, fcntl.LOCK_EX)
        self.turns.append(number)
        os.close(file)

    def join(self):
        """Returns the numbers of the threads in the order in which they had the lock."""
        for thread in self.threads:
            thread.join()
        return self.turns
