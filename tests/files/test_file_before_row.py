"""file-before-row: an application stores uploads on one node, and reads them on a node that catches up."""

import re

import pytest

from harness import LONG, wait_for

CONNECT = f"db = sqlite3.connect('uploads.db', {LONG}, isolation_level=None)"

# The tree gets much more work than the database, so that it would fall behind.
UPLOAD = """
    import itertools
    numbers = itertools.count()
    def upload():
        number = next(numbers)
        write('new', os.urandom(60_000))
        os.rename('new', str(number))
        db.execute('INSERT INTO uploads VALUES (?)', [number])"""

# It looks at the file of the newest row until a negative number ends the table, and returns those that were missing.
WATCH = """
    import time
    missing = set()
    while (number := db.execute('SELECT * FROM uploads ORDER BY rowid DESC LIMIT 1').fetchall()[0][0]) >= 0:
        try: assert os.stat(str(number)).st_size == 60_000
        except FileNotFoundError: missing.add(number)
        time.sleep(0.001)
    sorted(missing)"""


@pytest.fixture(scope="module")
def settings(settings):
    return settings | {"log_purge_bytes: 64MiB": "log_purge_bytes: 1MiB"}


@pytest.fixture
def application(programs, settle):
    """A writer on the leader, and a reader on a follower."""
    reader, _, writer = programs
    writer(CONNECT)
    writer("_ = db.executescript('PRAGMA journal_mode = wal; CREATE TABLE uploads(number)')")
    writer(UPLOAD)
    writer("upload()")
    settle()
    reader(CONNECT)
    assert reader("db.execute('SELECT * FROM uploads').fetchall()") == [[0]]
    return writer, reader


def missing_files(writer, reader):
    reader.node.barrier(LONG)
    writer("_ = db.execute('INSERT INTO uploads VALUES (-1)')")
    return reader.finish()["value"]


def snapshots(node):
    metrics = node.ask("/metrics", timeout=LONG)[1]
    return int(re.search(r"^litefs_py_snapshots_received_total (\d+)", metrics, re.M)[1])


def test_a_node_that_gets_a_snapshot_shows_files_first(cluster, application):
    """The uploads continue while the snapshot is sent, and the filler is sent before their database."""
    writer, reader = application
    cluster.create("filler.db", "CREATE TABLE t(x)")
    before = snapshots(reader.node)
    reader.begin(WATCH)
    cluster.pause(reader.node)
    fill = "INSERT INTO t VALUES (randomblob(500000))"
    cluster.outgrow_log(lambda: writer.node.sql("filler.db", fill))
    cluster.resume(reader.node)
    wait_for(lambda: writer("upload()") or snapshots(reader.node) > before, 90, "a snapshot")
    assert missing_files(writer, reader) == []


def test_a_node_that_catches_up_by_the_log_shows_files_first(cluster, application):
    writer, reader = application
    reader.begin(WATCH)
    cluster.pause(reader.node)
    writer("for _ in range(60): upload()")
    cluster.resume(reader.node)
    assert missing_files(writer, reader) == []


def test_a_node_that_has_restarted_shows_files_first(cluster, application):
    writer, reader = application
    reader.begin(WATCH)
    cluster.pause(reader.node)
    writer("for _ in range(60): upload()")
    cluster.kill(reader.node)
    cluster.restart(reader.node)
    assert missing_files(writer, reader) == []
