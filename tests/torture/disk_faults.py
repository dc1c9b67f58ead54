"""Disk faults: a full, corrupt or wiped disk."""

import errno
import os
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

import final
from faults import fault, some_node
from operators import Failed

from harness import isolation
from harness.processes import TIMEOUT_FACTOR

# Nobody writes to this database, so corruption in it shows only on the disk.
STILL = "still.db"
STILL_TABLES = (
    "CREATE TABLE still(x)",
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200) "
    "INSERT INTO still SELECT randomblob(3000) FROM n",
)
# Corrupt pages must be found and repaired within this many seconds. A scrub runs every two seconds.
MENDED = 30 * TIMEOUT_FACTOR
PAGE, CHANGED = 4096, 8
# What a node logs after a repair.
REPAIRED = "a damaged page was repaired"


@fault("disk-full", 1)
def disk_full(world, rng):
    """Fills the node's file system for some seconds. Sometimes the node is killed meanwhile, and has to start on the
    full disk."""
    node = some_node(world, rng)
    room = rng.choice([0, 64 << 10, 1 << 20])
    seconds, killed = rng.choice([1.0, 3.0]), rng.random() < 0.3
    node.may_end = float("inf")
    world.note(room=room, killed=killed)
    fill(node.data, room)
    time.sleep(seconds / 2)
    if killed:
        world.daemons.kill(node)
    time.sleep(seconds / 2)
    resize(node.data, world.daemons.settings["disk"])
    # An earlier failed write may still make the node exit.
    node.may_end = time.monotonic() + 5


def fill(path, room):
    """Fills the disk until at most this much is free. The node keeps writing, so it may take several attempts."""
    for attempt in range(50):
        usage = os.statvfs(path)
        used = (usage.f_blocks - usage.f_bfree) * usage.f_frsize
        try:
            return resize(path, used + room + attempt * 65536)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
    return None


def resize(path: Path, size):
    isolation.mount(None, path, None, isolation.MS_REMOUNT, f"size={size}")


def wipe(node):
    """Deletes everything in the data directory of a stopped node."""
    for path in node.data.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


class Rot:
    """Some corrupted bytes in a node's database file."""

    def __init__(self, rng, node, names):
        """Corrupts one of these databases, if any of them has a file here."""
        self.node, self.spots = node, {}
        here = {name: file for name in names if (file := database_file(node, name))}
        self.name = rng.choice(sorted(here)) if here else None
        if self.name is None:
            return
        pages = here[self.name].stat().st_size // PAGE
        with open(here[self.name], "r+b", buffering=0) as file:
            for page in rng.sample(range(pages), min(pages, rng.randint(1, 3))):
                self.change(file, page * PAGE + rng.randrange(PAGE - CHANGED))

    def change(self, file, offset):
        old = os.pread(file.fileno(), CHANGED, offset)
        self.spots[offset] = bytes(byte ^ 0x5A for byte in old)
        os.pwrite(file.fileno(), self.spots[offset], offset)

    def pages(self):
        return sorted(offset // PAGE + 1 for offset in self.spots)

    def is_there(self):
        """Whether a reader could still see some of the corruption."""
        file = database_file(self.node, self.name) if self.spots else None
        try:
            content = file.read_bytes() if file else b""
        except FileNotFoundError:
            # The node has just set it aside.
            return False
        return any(content[at : at + CHANGED] == rotten for at, rotten in self.spots.items())


def database_file(node, name):
    """Finds a database's file on a node. The record beside the file has the name, with its length."""
    for record in sorted((node.data / "dbs").glob("*/record")):
        file = record.with_name("database")
        # A running node may set the database aside at any moment.
        with suppress(FileNotFoundError):
            if bytes([len(name)]) + name.encode() in record.read_bytes() and file.stat().st_size:
                return file
    return None


@fault("rot-while-stopped", 1)
def rot_while_stopped(world, rng):
    """Corrupts a database while its node is down. The start finds what the log does not overwrite, sets it aside,
    reports it, and fetches the database from the other nodes."""
    node, how = some_node(world, rng), rng.choice([signal.SIGKILL, signal.SIGTERM])
    names = sorted(node.positions() or ())
    world.daemons.kill(node, hold=True, how=how)
    world.daemons.wait_dead(node)
    rot = Rot(rng, node, names)
    world.note(database=rot.name, pages=rot.pages(), how=how.name)
    if how == signal.SIGKILL:
        # A file that the daemon was just writing has no known checksum (src/store/directory/resume.rs). The next daemon finds the
        # damage only when it has written that transaction again, and then exits.
        node.expected_error = f"error={rot.name}: diverged: the position after a transaction"
    world.daemons.release(node)
    try:
        wait_mended(world, rot)
    finally:
        node.expected_error = None
    if rot.name is None:
        # The node had only just started, and listed no database yet.
        return
    for aside in sorted((node.data / "aside").glob(f"{rot.name.rpartition('/')[2]}-*")):
        if str(aside) not in node.log():
            raise Failed(f"{aside} was set aside, and the log does not say so")
        world.note(aside=aside.name)
        shutil.rmtree(aside)


@fault("rot-while-running", 1)
def rot_while_running(world, rng):
    """Corrupts an unused database on a running node. The scrub finds it, names the pages, and repairs them from
    another node."""
    node, kill = some_node(world, rng), rng.random() < 0.4
    try:
        final.shell(node, STILL, "PRAGMA wal_checkpoint(TRUNCATE)")
    except final.Unreadable:
        # The node is about to restart, or the database is about to be fetched.
        return
    rot = Rot(rng, node, [STILL])
    world.note(pages=rot.pages(), kill=kill)
    if kill:
        # This is a node that it may be asking for the page.
        other = next(each for each in world.daemons.nodes if each is not node)
        world.daemons.kill(other)
    wait_mended(world, rot)
    log = node.log()
    is_told = "pages are not what was written" in log and REPAIRED in log
    if rot.spots and not is_told:
        raise Failed(f"{node} does not say that pages {rot.pages()} of {STILL} were rotten")


def wait_mended(world, rot):
    end = time.monotonic() + MENDED
    while rot.is_there() or not rot.node.is_ready():
        if time.monotonic() > end:
            raise Failed(f"pages {rot.pages()} of {rot.name} on {rot.node} stay rotten")
        time.sleep(0.1)
