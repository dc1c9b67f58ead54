"""Connections queue for the write lock, and their commits share a sync without showing a row that could be lost."""

import random
import sqlite3
import subprocess
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from litefs_py import Mount, QuorumLost
from litefs_py.framework import cookie

from harness.processes import TIMEOUT_FACTOR, wait_for

INSERT = "INSERT INTO t(name) VALUES (?)"
NAMES = "SELECT name FROM t ORDER BY id"
PATIENCE = 30 * TIMEOUT_FACTOR


@pytest.fixture
def cluster(litefs_cluster):
    yield litefs_cluster
    litefs_cluster.heal(PATIENCE)


@pytest.fixture
def db(cluster, litefs_database):
    with closing(cluster.leader().connect(litefs_database)) as connection, connection:
        connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT UNIQUE)")
        connection.execute(INSERT, ["old"])
    cluster.settle(litefs_database, PATIENCE)
    return litefs_database


def opened(node, db, **options):
    options = {"busy_timeout": PATIENCE, "check_same_thread": False, **options}
    return closing(node.connect(db, **options))


def names(connection):
    return [name for (name,) in connection.execute(NAMES)]


def write_in_threads(node, db, threads, commits, padding=""):
    def write(thread):
        with opened(node, db) as connection:
            for step in range(commits):
                with connection:
                    connection.execute(INSERT, [f"{thread}-{step}{padding}"])

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(write, range(threads)))


def index_word(node, db, offset):
    """Another process reads it, because closing the wal-index would release this one's locks."""
    command = ["od", "-An", "-tu4", f"-j{offset}", "-N4", f"{node.mount.file(db)}-shm"]
    return int(subprocess.run(command, capture_output=True, check=True).stdout)


@contextmanager
def pending_row(cluster, db, pool, work):
    """Commits the row "new" while no follower answers, and `work(connection)` waits for the write lock.

    Yields the leader, the futures of that COMMIT and of the work, and the connection of the COMMIT.
    """
    leader, followers = cluster.leader(), cluster.followers()
    with opened(leader, db) as first, opened(leader, db, busy_timeout=4) as second:
        try:
            first.execute(INSERT, ["new"])
            worked = pool.submit(work, second)
            wait_for(lambda: index_word(leader, db, 120) & 1, 10, "a waiting writer")
            for follower in followers:
                cluster.pause(follower)
            committed = pool.submit(first.commit)
            wait_for(lambda: index_word(leader, db, 124) & 2 or worked.done(), 10, "a group")
            yield leader, committed, worked, first
        finally:
            for follower in followers:
                cluster.resume(follower)
            pool.shutdown()


def test_writers_take_turns_and_share_transactions(cluster, db):
    node = cluster.leader()
    before = node.mount.position(db).txid
    write_in_threads(node, db, 1, 20, "alone")
    assert node.mount.position(db).txid == before + 20, "a single writer forms no groups"
    write_in_threads(node, db, 8, 40)
    assert node.mount.position(db).txid < before + 20 + 8 * 40
    cluster.settle(db, PATIENCE)
    with opened(cluster.followers()[0], db) as connection:
        writers = [name[0] for name in names(connection)[21:]]
    assert len(writers) == 8 * 40
    # Without the queue, a writer takes the lock again while the others sleep.
    assert sum(one != other for one, other in pairwise(writers)) > len(writers) / 2


def test_the_wal_is_restarted_although_writers_leave_no_gap(cluster, db):
    node = cluster.leader()
    write_in_threads(node, db, 8, 200, "x" * 8000)
    with opened(node, db) as connection:
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        frames = index_word(node, db, 16)
    assert pages > 6000
    assert frames < pages


def test_a_queued_writer_waits_for_its_whole_busy_timeout(cluster, db):
    node = cluster.leader()
    with opened(node, db) as holder, opened(node, db, busy_timeout=0.7) as waiter:
        holder.begin()
        began = time.monotonic()
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            waiter.begin()
        assert time.monotonic() - began >= 0.7


def test_a_request_learns_its_position_without_reading_the_mount(cluster, db, monkeypatch):
    node = cluster.followers()[0]
    if "passthrough=false" in (cluster.folder / node.name / "log").read_text():
        pytest.skip("lock caches need FUSE passthrough")
    with opened(node, db) as connection:
        with connection:
            connection.execute(INSERT, ["new"])
        token = connection.token()
        monkeypatch.delattr(Mount, "position")
        assert cookie.after_writes(node.mount, [db]) == token
        wait_for(
            lambda: (
                names(connection) and node.mount.known_token([db], must_be_visible=True) == token
            ),
            10,
        )
        assert node.mount.known_token([db, "other.db"], must_be_visible=False) is None


def test_reads_go_on_without_a_quorum_and_the_commit_gets_its_verdict(cluster, db):
    def commit_next(connection):
        with connection:
            connection.execute(INSERT, ["next"])

    pool = ThreadPoolExecutor()
    with pending_row(cluster, db, pool, commit_next) as (leader, committed, worked, first):
        shell = ["sqlite3", leader.mount.file(db), f"{NAMES}; PRAGMA integrity_check"]
        read = subprocess.run(shell, capture_output=True, text=True, timeout=PATIENCE, check=True)
        assert read.stdout.split() == ["old", "ok"]
        with pytest.raises(QuorumLost):
            worked.result(PATIENCE)
        assert not committed.done()
        cluster.heal(PATIENCE)
        committed.result(PATIENCE)
        assert names(first) == ["old", "new"]


def query_after_a_write(connection):
    connection.execute(INSERT, ["next"])
    return names(connection)


def query_with_the_raw_connection(connection):
    connection.begin()
    return [name for (name,) in connection.raw.cursor(sqlite3.Cursor).execute(NAMES)]


def query_after_a_rollback(connection):
    connection.execute(INSERT, ["next"])
    connection.rollback()
    return names(connection)


def update_and_return(connection):
    return [name for (name,) in connection.execute("UPDATE t SET id = -id RETURNING name")]


def break_a_constraint(connection):
    try:
        connection.execute(INSERT, ["new"])
    except sqlite3.IntegrityError:
        return ["new"]
    return []


def break_a_constraint_in_autocommit(connection):
    connection.isolation_level = None
    return break_a_constraint(connection)


def commit_without_a_change(connection):
    with connection:
        inserted = connection.execute("INSERT OR IGNORE INTO t(name) VALUES ('new')").rowcount
    return [] if inserted else ["new"]


@pytest.mark.parametrize(
    "work",
    [
        query_after_a_write,
        query_with_the_raw_connection,
        query_after_a_rollback,
        update_and_return,
        break_a_constraint,
        break_a_constraint_in_autocommit,
        commit_without_a_change,
    ],
)
def test_the_next_writer_does_not_learn_of_a_pending_row(cluster, db, work):
    def learned_by(connection):
        try:
            return work(connection)
        except sqlite3.OperationalError:
            return []
        finally:
            connection.rollback()

    with pending_row(cluster, db, ThreadPoolExecutor(), learned_by) as (_, committed, worked, _):
        assert "new" not in worked.result(PATIENCE)
        assert not committed.done()


def replace_the_leader(cluster, progress):
    """The leader's last group reaches nobody, and the others commit something else."""
    leader, followers = cluster.leader(PATIENCE), cluster.followers()
    for node in [*followers, leader]:
        cluster.kill(node)
    for follower in followers:
        cluster.restart(follower, PATIENCE)
    progress(followers)


def lose_the_quorum(cluster, progress):
    leader, followers = cluster.leader(PATIENCE), cluster.followers()
    for follower in followers:
        cluster.pause(follower)
    progress([leader], "error")


def restart_the_leader(cluster, _):
    cluster.restart(cluster.leader(PATIENCE), PATIENCE)


def kill_the_leader(cluster, _):
    cluster.kill(cluster.leader(PATIENCE))


def kill_a_follower(cluster, _):
    cluster.kill(cluster.followers()[0])


def freeze_the_leader(cluster, progress):
    followers = cluster.followers()
    cluster.pause(cluster.leader(PATIENCE))
    progress(followers)


FAULTS = [
    lose_the_quorum,
    freeze_the_leader,
    restart_the_leader,
    kill_the_leader,
    kill_a_follower,
    replace_the_leader,
]


@pytest.mark.parametrize("rounds", [len(FAULTS), pytest.param(60, marks=pytest.mark.slow)])
def test_no_program_sees_a_row_that_is_lost_later(cluster, db, tmp_path, rounds):
    """A nemesis. Each round causes one fault while all nodes write, and heals the cluster."""
    logs = {node.name: tmp_path / node.name for node in cluster.nodes}

    def progress(nodes, outcome="acknowledged"):
        def counts():
            return [logs[node.name].read_text().count(outcome) for node in nodes]

        before = counts()
        more = 3 if outcome == "error" else 20
        wait_for(lambda: all(a >= b + more for a, b in zip(counts(), before, strict=True)), 60)

    with ExitStack() as running:
        for node in cluster.nodes:
            script = Path(__file__).with_name("group_worker.py")
            command = [sys.executable, script, node.mount.path, node.mount.api[0], db, node.name]
            log = running.enter_context(logs[node.name].open("a"))
            running.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log))
        running.callback(cluster.heal, PATIENCE)
        for fault in FAULTS + random.Random(1).choices(FAULTS, k=rounds - len(FAULTS)):
            progress(cluster.nodes)
            fault(cluster, progress)
            cluster.heal(PATIENCE)
        progress(cluster.nodes)
    cluster.settle(db, PATIENCE)
    learned = defaultdict(set)
    for line in "".join(log.read_text() for log in logs.values()).splitlines():
        outcome, name = line.split()
        learned[outcome].add(name)
    leader = cluster.leader(PATIENCE)
    with opened(leader, db) as connection:
        stored = set(names(connection))
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert not learned["crashed"]
    assert learned["acknowledged"] <= stored
    assert learned["seen"] <= stored
    assert not (learned["failed"] | (learned["error"] - learned["acknowledged"])) & stored
    assert leader.mount.position(db).txid < len(stored), "commits have formed groups"
