"""Programs that differ from SQLite's defaults: they read through a memory map, or use open file description (OFD)
locks."""

import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from harness import LOG_SCHEMA, SqlError, Writer, end_process, run, wait_for

SHIM = Path(__file__).with_name("ofd_locks.c")
ROWS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)"


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    if not shutil.which("cc"):
        pytest.skip("there is no C compiler")
    made = tmp_path_factory.mktemp("ofd") / "ofd_locks.so"
    command = ["cc", "-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o", made, SHIM, "-ldl"]
    subprocess.run(command, check=True)
    return made


def test_reads_through_a_memory_map(cluster, db):
    """converges: programs use `PRAGMA mmap_size` on every node, during writes, checkpoints and a VACUUM."""
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, v, x)")
    clients = [node.client(db) for node in cluster.nodes]
    try:
        for client in clients:
            assert client.one("PRAGMA mmap_size = 268435456") == 268435456
        clients[0].run(f"INSERT INTO t {ROWS} SELECT i, 0, randomblob(2000) FROM n")
        changes = [
            "UPDATE t SET v = v + 1, x = randomblob(2000) WHERE id % 7 = 3",
            "PRAGMA wal_checkpoint(PASSIVE)",
            "DELETE FROM t WHERE id > 250",
            "VACUUM",
            f"INSERT OR IGNORE INTO t {ROWS} SELECT i, 1, randomblob(3000) FROM n",
            "PRAGMA wal_checkpoint(PASSIVE)",
        ]
        for number, change in enumerate(changes * 3):
            writer = clients[number % len(clients)]
            writer.run(change)
            cluster.settle(db)
            shown = {
                str(each.run("SELECT count(*), sum(v), sum(length(x)) FROM t")) for each in clients
            }
            assert len(shown) == 1, (change, shown)
            assert {each.one("PRAGMA quick_check") for each in clients} == {"ok"}
    finally:
        for client in clients:
            client.kill()


def test_programs_with_ofd_locks_lose_no_writes(cluster, db, library, monkeypatch, tmp_path):
    """no-lost-ack: such programs write on every node, together with one that uses SQLite's usual locks."""
    cluster.create(db, *LOG_SCHEMA)
    plain = Writer(cluster.leader().db(db), "plain", tmp_path / "plain")
    monkeypatch.setenv("LD_PRELOAD", str(library))
    writers = [Writer(node.db(db), node.name, tmp_path / node.name) for node in cluster.nodes]
    monkeypatch.delenv("LD_PRELOAD")
    everybody = [plain, *writers]
    wait_for(lambda: all(len(one.acknowledged()) > 30 for one in everybody), 60, "rows of all")
    for writer in everybody:
        writer.stop()
        assert not writer.failures()
    cluster.check_log(db, everybody)


def test_an_ofd_lock_ends_with_its_program(cluster, db, library, monkeypatch):
    """bounded-answer: the kernel sends no unlock in this case, but only closes the file."""
    cluster.create(db, *LOG_SCHEMA)
    node = cluster.followers()[0]
    monkeypatch.setenv("LD_PRELOAD", str(library))
    client = node.client(db)
    monkeypatch.delenv("LD_PRELOAD")
    client.run("BEGIN IMMEDIATE")
    client.run("INSERT INTO log VALUES ('half', 1)")
    client.process.send_signal(signal.SIGKILL)
    end_process(client.process, 10)
    for other in cluster.nodes:
        other.sql(db, f"INSERT INTO log VALUES ('{other.name}', 1)")
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM log WHERE who = 'half'") == [[0]]


WAITER = """
import fcntl, sys
with open(sys.argv[1], "r+b") as file:
    print("asks", flush=True)
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 500)
    print("has it", flush=True)
    sys.stdin.read()
"""


def test_a_program_that_waits_for_a_lock_can_be_ended(cluster, db):
    """The program waits in `F_SETLKW`, and a signal interrupts that."""
    cluster.create(db, "CREATE TABLE t(x)")
    path = cluster.leader().db(db)

    def waiter():
        command = [sys.executable, "-c", WAITER, path]
        started = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert started.stdout.readline() == "asks\n"
        return started

    holder = waiter()
    assert holder.stdout.readline() == "has it\n"
    waiting, ended = waiter(), waiter()
    try:
        ended.terminate()
        assert end_process(ended, 5) == -signal.SIGTERM
        assert waiting.poll() is None
        holder.stdin.close()
        assert waiting.stdout.readline() == "has it\n"
    finally:
        for each in (holder, waiting, ended):
            each.kill()
            each.wait(20)
            each.stdout.close()


def test_a_program_that_blocks_others_is_named(cluster, db):
    """The API, the command line and the log of the waiting node name the program, even if it runs on another node."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    here, there = cluster.followers()
    with there.client(db) as holder:
        holder.run("BEGIN IMMEDIATE")
        began = time.monotonic()
        while time.monotonic() < began + 5.5:
            with pytest.raises(SqlError):
                here.sql(db, "INSERT INTO t VALUES (1)", timeout=1)
        writer = here.databases()[db]["writer"]
        assert (writer["node"], writer["pid"]) == (there.name, holder.process.pid)
        assert writer["held_ms"] > 5000
        assert there.databases()[db]["writer"]["program"] == writer["program"]
        shown = cluster.command("databases", "--api", here.api).stdout
        assert f"{there.name}: {writer['program']} {holder.process.pid}, for " in shown
        here.wait_for_log("another program has held its write lock for long")


def test_a_bind_mount_of_the_file_alone_fails_with_advice(cluster, db, tmp_path):
    """The program gets an error, and the log says what to do."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    node, bound = cluster.leader(), tmp_path / "app.db"
    bound.touch()
    script = 'mount --bind "$1" "$2" && exec sqlite3 "$2" "INSERT INTO t VALUES (1)"'
    answer = run("unshare", "--mount", "sh", "-c", script, "sh", node.db(db), bound, check=False)
    assert "disk I/O error" in answer.stderr
    node.wait_for_log("Bind the directory")


WAITS_FOR_WAL_MODE = """
import sqlite3, subprocess, sys
path, bound = sys.argv[1:]
subprocess.run(["mount", "--bind", path, bound], check=True)
connection = sqlite3.connect(bound, isolation_level=None)
subprocess.run(["sqlite3", path, "PRAGMA journal_mode = wal"], check=True)
connection.execute("INSERT INTO t VALUES (1)")
"""


def test_a_bound_file_that_was_opened_before_a_switch_to_wal_fails_too(cluster, db, tmp_path):
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    node, bound = cluster.leader(), tmp_path / "app.db"
    assert node.sql(db, "PRAGMA journal_mode = delete") == [["delete"]]
    bound.touch()
    program = [sys.executable, "-c", WAITS_FOR_WAL_MODE, node.db(db), bound]
    answer = run("unshare", "--mount", *program, check=False)
    assert answer.stdout == "wal\n"
    assert "disk I/O error" in answer.stderr


READS_UNDER_ANOTHERS_LOCK = """
import os, sqlite3, sys
path, opened = sys.argv[1:]
first = sqlite3.connect(path, isolation_level=None)
early = sqlite3.connect(path) if opened == "in WAL mode" else None
first.executescript("PRAGMA journal_mode = delete; BEGIN; SELECT * FROM t")
second = early or sqlite3.connect(path)
print(second.execute("SELECT count(*) FROM t").fetchall())
first.commit()
first.executescript("INSERT INTO t VALUES (1); PRAGMA journal_mode = wal")
first.close()
os.posix_fadvise(os.open(path, os.O_RDONLY), 0, 0, os.POSIX_FADV_DONTNEED)
print(second.execute("SELECT count(*) FROM t").fetchall())
"""


@pytest.mark.parametrize("opened", ["in WAL mode", "under the lock"])
def test_a_connection_that_has_never_locked_follows_a_switch_to_wal(cluster, db, opened):
    """SQLite takes SHARED once for a process, so the daemon does not see that the second connection has read. After the
    switch, that connection checks its cached pages before it opens the wal-index, as if its file were bound elsewhere."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    answer = run(sys.executable, "-c", READS_UNDER_ANOTHERS_LOCK, cluster.leader().db(db), opened)
    assert answer.stdout == "[(0,)]\n[(1,)]\n"


CLOSES_ITS_LAST_CONNECTION = """
import fcntl, os, sys
SHARED_FIRST, SHARED_SIZE, DMS = 0x40000002, 510, 128
main = os.open(sys.argv[1], os.O_RDWR | os.O_NOFOLLOW)
fcntl.lockf(main, fcntl.LOCK_SH, SHARED_SIZE, SHARED_FIRST)
index = os.open(sys.argv[1] + "-shm", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW)
fcntl.lockf(index, fcntl.LOCK_SH, 1, DMS)
os.close(index)
os.posix_fadvise(main, 0, 0, os.POSIX_FADV_DONTNEED)
print(os.pread(main, 15, 0).decode())
"""


def test_a_connection_opens_while_the_last_one_of_its_process_closes(cluster, db):
    """A threaded server with a connection per request does this. The closing one has given up the wal-index and still
    holds SHARED. The new one reads the header through a descriptor that SQLite has kept."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    answer = run(sys.executable, "-c", CLOSES_ITS_LAST_CONNECTION, cluster.leader().db(db))
    assert answer.stdout == "SQLite format 3\n"
