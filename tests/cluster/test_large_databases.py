"""The first open of a large database: `status` shows the work, and a stop ends it.

strace delays one system call for each page, so that a small database takes minutes."""

import signal
import sqlite3
from contextlib import closing

import pytest

from harness import end_process, run, spawn, wait_for
from harness.slow_calls import slow_calls

PAGES = 16_384
CALL_SECONDS = 0.02
ENDED = "the stop ends the work on a database"
READ = "SELECT a FROM t"


@pytest.fixture
def copied(cluster, db, tmp_path):
    """An ordinary file with a database of 64 MiB, most of which is a hole."""
    with closing(sqlite3.connect(source := tmp_path / "source.db")) as connection:
        connection.executescript("PRAGMA page_size = 4096; CREATE TABLE t AS SELECT 7 AS a")
    with source.open("r+b") as file:
        file.seek(28)
        file.write(PAGES.to_bytes(4, "big"))
        file.truncate(PAGES * 4096)
    run("cp", source, cluster.leader().db(db))
    for node in cluster.nodes:
        node.barrier()
    return source


def work_of(node, db, stage):
    work = node.by_socket("/cluster")[1]["work"]
    return next((it for it in work if (it["database"], it["stage"]) == (db, stage)), None)


def await_progress(node, db, stage):
    first = wait_for(lambda: work_of(node, db, stage), 60, f"the stage {stage}")
    wait_for(lambda: work_of(node, db, stage)["done"] > first["done"], 60, "progress")
    return first


def status_of(cluster, node):
    return cluster.command("status", "--dir", cluster.directory, "--node", node.name).stdout


def test_a_stop_ends_a_conversion_and_leaves_the_file(cluster, db, copied, tmp_path):
    node = cluster.followers()[0]
    with slow_calls(node.pid, "pread64", CALL_SECONDS, tmp_path / "strace", "-f"):
        reader = spawn("sqlite3", node.db(db), READ, log=tmp_path / "reader")
        assert await_progress(node, db, "packing")["bytes"] == PAGES * 4096
        assert f"{db} is becoming a database: packing, " in status_of(cluster, node)
        cluster.kill(node, signal.SIGTERM)
    assert ENDED in node.log() and end_process(reader) != 0
    cluster.restart(node)
    assert cluster.leader().position(db) is None
    run("cmp", copied, node.db(db))
    assert node.sql(db, READ, timeout=120, deadline=120) == [[7]]


def test_a_follower_says_why_it_lags_and_a_stop_ends_that(cluster, db, copied, tmp_path):
    leader, node = cluster.leader(), cluster.followers()[1]
    before = len(node.log())
    with slow_calls(node.pid, "pwrite64", CALL_SECONDS, tmp_path / "strace", "-f"):
        assert leader.sql(db, READ, deadline=120) == [[7]]
        await_progress(node, db, "unpacking")
        assert f"{db} gets a large transaction: unpacking, " in status_of(cluster, node)
        cause = "behind its leader, because it applies a large transaction"
        wait_for(lambda: cause in str(node.by_socket("/cluster")[1]["not_ready"]), 30, cause)
        cluster.kill(node, signal.SIGTERM)
    assert ENDED in node.log()[before:]
    cluster.restart(node)
    cluster.settle(db)
    assert node.sql(db, READ) == [[7]]
    run("cmp", copied, node.db(db))
