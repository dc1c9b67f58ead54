"""`connect` on plain files, as with `enabled=False`."""

import gc
import itertools
import os
import sqlite3
import threading
from contextlib import closing

import pytest
from litefs_py import NodeDown, SerializationFailure, SettingsError, connect
from litefs_py.adapters.connection import into_wal
from litefs_py.adapters.mount import Mount
from litefs_py.usecases import writes


@pytest.fixture
def path(tmp_path):
    return tmp_path / "app.db"


@pytest.fixture
def connection(path):
    with connect(path, enabled=False) as connection:
        connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY)")
        yield connection
    connection.close()


def one(connection, statement):
    return connection.execute(statement).fetchone()[0]


def test_connections_get_the_standard_pragmas(connection):
    assert one(connection, "PRAGMA journal_mode") == "wal"
    assert one(connection, "PRAGMA synchronous") == 1
    assert one(connection, "PRAGMA busy_timeout") == 5000


def test_no_other_pragma_differs_from_plain_sqlite(connection, path):
    # The others do something, depend on the time, or are those of the test above.
    others = {"synchronous", "data_version", "optimize", "incremental_vacuum", "wal_checkpoint"}
    with closing(sqlite3.connect(path)) as plain:
        names = {name for (name,) in plain.execute("PRAGMA pragma_list")} - others
        assert "foreign_keys" in names
        for statement in (f"PRAGMA {name}" for name in sorted(names)):
            ours = connection.execute(statement).fetchall()
            assert ours == plain.execute(statement).fetchall(), statement


def test_replacing_a_row_keeps_the_rows_that_refer_to_it(connection):
    connection.execute("CREATE TABLE child(a REFERENCES t ON DELETE CASCADE)")
    connection.execute("INSERT INTO t VALUES (1)")
    connection.execute("INSERT INTO child VALUES (1)")
    connection.execute("INSERT OR REPLACE INTO t VALUES (1)")
    assert one(connection, "SELECT count(*) FROM child") == 1


@pytest.mark.parametrize(
    ("script", "question", "answer"),
    [
        ("PRAGMA foreign_keys = ON", "PRAGMA foreign_keys", 1),
        ("pragma FOREIGN_KEYS(1); pragma foreign_keys = no", "PRAGMA foreign_keys", 0),
        ("BEGIN; PRAGMA foreign_keys = ON; COMMIT", "PRAGMA foreign_keys", 0),
        ("SELECT 'PRAGMA foreign_keys = ON'", "PRAGMA foreign_keys", 0),
        ("SELECT 1; /* x */ PRAGMA main.recursive_triggers = 1", "PRAGMA recursive_triggers", 1),
        ("PRAGMA case_sensitive_like = true", "SELECT 'a' LIKE 'A'", 0),
        ("PRAGMA query_only = ON", "PRAGMA query_only", 1),
    ],
)
@pytest.mark.parametrize("as_script", [False, True])
def test_the_applications_pragmas_outlast_a_reopening(
    connection, script, question, answer, as_script
):
    connection.row_factory = lambda _, row: {"value": row[0]}
    if as_script:
        connection.executescript(script)
    else:
        for statement in script.split(";"):
            connection.execute(statement)
    connection._drop()
    assert connection.execute(question).fetchone() == {"value": answer}


@pytest.mark.parametrize(
    ("script", "is_lost"),
    [
        ("CREATE TEMP TABLE t(a)", True),
        ('/* hides t */ create view "temp".t AS SELECT 1', True),
        ("CREATE TEMPORARY TRIGGER noted AFTER INSERT ON t BEGIN SELECT 1; END", True),
        ("CREATE TEMP TABLE t(a);\nDROP TABLE temp.t", False),
        ("CREATE TABLE weather(temp)", False),
    ],
)
@pytest.mark.parametrize("as_script", [False, True])
def test_a_connection_with_temp_objects_is_not_reopened(
    litefs_mount, monkeypatch, script, is_lost, as_script
):
    with closing(connect("app.db", mount=litefs_mount)) as connection:
        connection.execute("CREATE TABLE t(a)")
        for statement in [script] if as_script else script.split(";\n"):
            (connection.executescript if as_script else connection.execute)(statement)
        monkeypatch.setattr(litefs_mount, "stale", lambda _: True)
        if not is_lost:
            assert one(connection, "SELECT count(*) FROM t") == 0
            return
        with pytest.raises(NodeDown, match="TEMP"):
            connection.execute("DELETE FROM t")
        # The error stays, and waiting for the node would not help.
        with pytest.raises(NodeDown, match="TEMP"):
            connection.run_in_transaction(lambda _: None, sleep=pytest.fail)


def test_a_write_begins_immediately(connection, path):
    connection.execute("INSERT INTO t VALUES (1)")
    assert connection.in_transaction
    with connect(path, enabled=False, busy_timeout=0) as other:
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other.begin()
        assert one(other, "SELECT count(*) FROM t") == 0
        connection.commit()
        assert one(other, "SELECT count(*) FROM t") == 1
    other.close()


def test_cursors_follow_pep_249(connection):
    cursor = connection.cursor()
    assert cursor.executemany("INSERT INTO t VALUES (?)", [(1,), (2,), (3,)]).rowcount == 3
    assert cursor.execute("SELECT a FROM t ORDER BY a").fetchmany(2) == [(1,), (2,)]
    assert cursor.description[0][0] == "a"
    assert cursor.fetchone() == (3,)
    assert cursor.fetchone() is None
    assert [row for row in connection.execute("SELECT a FROM t")] == [(1,), (2,), (3,)]
    connection.rollback()
    assert one(connection, "SELECT count(*) FROM t") == 0
    connection.row_factory = sqlite3.Row
    assert connection.execute("SELECT 1 AS x").fetchone()["x"] == 1


def test_the_connection_has_the_methods_of_sqlite3(connection, path, tmp_path):
    missing = {name for name in dir(sqlite3.Connection) if name[0] != "_"} - set(dir(connection))
    # A database on a mount is not replaced by bytes; `isolation_level` says what `autocommit` does.
    assert missing <= {"deserialize", "autocommit"}
    connection.executescript("INSERT INTO t VALUES (1); INSERT INTO t VALUES (2);")
    connection.create_function("double", 1, lambda n: 2 * n, deterministic=True)
    connection.create_collation("backwards", lambda a, b: (a < b) - (a > b))
    copy = sqlite3.connect(tmp_path / "copy.db")
    connection.backup(copy)
    assert copy.execute("SELECT sum(a) FROM t").fetchone() == (3,)
    copy.close()
    assert any("INSERT INTO" in line for line in connection.iterdump())
    connection.text_factory = bytes
    # As after a restart of the daemon.
    connection._drop()
    assert one(connection, "SELECT double(21)") == 42
    assert one(connection, "SELECT 'x'") == b"x"
    words = "SELECT column1 FROM (VALUES ('a'), ('b')) ORDER BY column1 COLLATE backwards"
    assert connection.execute(words).fetchall() == [(b"b",), (b"a",)]
    connection.isolation_level = None
    connection.execute("INSERT INTO t VALUES (3)")
    assert not connection.in_transaction
    assert connection.total_changes == 1


def test_the_block_commits_or_rolls_back(connection, path):
    with connection:
        connection.execute("INSERT INTO t VALUES (1)")
    with pytest.raises(RuntimeError), connection:
        connection.execute("INSERT INTO t VALUES (2)")
        raise RuntimeError
    assert one(connection, "SELECT count(*) FROM t") == 1


def test_run_in_transaction(connection, path):
    blocker = connect(path, enabled=False, check_same_thread=False)
    blocker.begin()
    timer = threading.Timer(0.2, blocker.rollback)
    timer.start()
    quick = connect(path, enabled=False, busy_timeout=0)
    quick.run_in_transaction(lambda c: c.execute("INSERT INTO t VALUES (1)"))
    assert one(connection, "SELECT count(*) FROM t") == 1
    timer.join()
    quick.close()
    blocker.close()


def test_a_deferred_transaction_that_writes(connection, path):
    other = sqlite3.connect(path, timeout=0, isolation_level=None)
    other.execute("INSERT INTO t VALUES (1), (2)")
    connection.begin("DEFERRED")
    assert one(connection, "SELECT count(*) FROM t WHERE a < 9") == 2
    other.execute("INSERT INTO t VALUES (10)")
    connection.executemany("INSERT INTO t VALUES (?)", iter([(3,), (4,)]))
    connection.commit()
    connection.begin("DEFERRED")
    assert one(connection, "SELECT count(*) FROM t WHERE a < 9") == 4
    other.execute("INSERT INTO t VALUES (5)")
    with pytest.raises(SerializationFailure, match="Run it again"):
        connection.execute("INSERT INTO t VALUES (?)", [6])
    connection.rollback()
    assert one(connection, "SELECT count(*) FROM t") == 6
    other.close()


@pytest.mark.parametrize(
    ("reads", "said"),
    [
        (["SELECT count(*) FROM other"], "another transaction changed what this one had read"),
        (["SELECT 1 FROM t"] * 101, "cannot be checked, because they exceed 100 statements"),
        (
            ["SELECT * FROM t a, t b, t c, t d, t e"],
            "cannot be checked, because they exceed .* 10,000 rows",
        ),
        (["SELECT random() FROM t"], "cannot be checked, because .* depends on chance"),
        (["SELECT counter() FROM t"], "cannot be checked, because .* depends on chance"),
    ],
    ids=["changed", "statements", "rows", "random", "function"],
)
def test_a_serialization_failure_names_its_cause(connection, path, reads, said):
    connection.executescript(
        "CREATE TABLE other(a); INSERT INTO t VALUES (1), (2), (3), (4), (5), (6), (7)"
    )
    connection.create_function("counter", 0, itertools.count().__next__)
    connection.begin("DEFERRED")
    for statement in reads:
        connection.execute(statement).fetchall()
    with closing(sqlite3.connect(path)) as other, other:
        other.execute("INSERT INTO other VALUES (1)")
    with pytest.raises(SerializationFailure, match=said):
        connection.execute("DELETE FROM t")


def test_a_missing_directory_is_created(litefs_mount):
    with closing(connect("shop/eu/app.db", mount=litefs_mount)) as connection:
        assert connection.name == "shop/eu/app.db"
    assert (litefs_mount.path / "shop/eu/app.db").is_file()


@pytest.mark.parametrize(
    ("path", "mode", "said"),
    [("shop/app.db", 0o444, "write"), ("shop", 0o555, "create files in"), ("shop", 0o600, "enter")],
)
def test_a_missing_permission_is_named(foreign_folder, litefs_mount, path, mode, said):
    """It is neither a node that is down nor one that must not write, although no node answers here."""
    folder, as_ordinary_user = foreign_folder
    mount = type(litefs_mount)(folder)
    connect("shop/app.db", mount=mount).close()
    (folder / "shop").chmod(0o777)
    (folder / "shop/app.db").chmod(0o666)
    (folder / path).chmod(mode)

    def write():
        with closing(connect("shop/app.db", mount=mount)) as connection:
            connection.execute("CREATE TABLE t(a)")

    with as_ordinary_user(), pytest.raises(sqlite3.OperationalError) as raised:
        write()
    assert type(raised.value) is sqlite3.OperationalError
    assert f"may not {said} {folder / path}, which belongs to user {os.getuid()}" in str(
        raised.value
    )


def test_a_mount_that_this_user_may_not_enter_is_not_a_node_that_is_down(foreign_folder):
    folder, as_ordinary_user = foreign_folder
    (folder / "closed").mkdir(0o600)
    with as_ordinary_user(), pytest.raises(sqlite3.OperationalError, match="mount.group") as raised:
        connect("app.db", mount=Mount(folder / "closed/mount"))
    assert not isinstance(raised.value, NodeDown)


def test_a_closed_connection_raises(connection):
    connection.close()
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("SELECT 1")


def test_a_forked_child_opens_its_own_connection(connection):
    """Using or closing the parent's connection could corrupt the database."""
    connection.execute("INSERT INTO t VALUES (1)")
    before = connection._raw
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        fresh = connection.raw is not before and not connection.in_transaction
        seen = one(connection, "SELECT count(*) FROM t")
        os.write(writing, f"{fresh} {seen}".encode())
        os._exit(0)
    os.waitpid(pid, 0)
    assert os.read(reading, 99) == b"True 0"
    os.close(reading)
    os.close(writing)
    connection.commit()
    assert one(connection, "SELECT count(*) FROM t") == 1


def test_no_file_descriptor_leaks(path):
    def descriptors():
        gc.collect()
        return len(os.listdir("/proc/self/fd"))

    before = descriptors()
    for _ in range(20):
        connection = connect(path, enabled=False)
        connection.execute("SELECT 1").fetchall()
        connection.close()
    assert descriptors() == before


def test_writes_are_reported_to_watchers(connection):
    with writes.watching() as names:
        connection.execute("SELECT * FROM t").fetchall()
        assert not names
        thread_saw = []
        connection.execute("INSERT INTO t VALUES (1)")
        thread_saw.append(set(names))
    assert thread_saw == [{"app.db"}]
    connection.execute("INSERT INTO t VALUES (2)")
    assert names == {"app.db"}
    with writes.watching() as names:
        connection.execute("INSERT INTO t VALUES (3) RETURNING a").fetchone()
        assert names == {"app.db"}


@pytest.mark.parametrize(
    "name", ["{}/other/x.db", "../x.db", "sub/../../x.db", "sqlite:///x.db", "..", ":memory:"]
)
def test_a_database_outside_the_mount_is_refused(tmp_path, name):
    """No other node would have it."""
    mount = Mount(tmp_path / "mount")
    with pytest.raises(SettingsError, match="not a database on the mount"):
        connect(name.format(tmp_path), mount=mount)
    assert mount.name_of("app.db") == mount.name_of(mount.path / "app.db") == "app.db"


def test_another_file_system_is_not_taken_for_a_node():
    """/dev/shm is a mount too, but it is not replicated."""
    if os.stat("/dev/shm").st_dev == os.stat("/dev").st_dev:
        pytest.skip("/dev/shm is no file system of its own")
    with pytest.raises(NodeDown, match="another file system"):
        connect("/dev/shm/litefs-py-test.db")
    assert not os.path.exists("/dev/shm/litefs-py-test.db")


def test_no_database_is_created_while_nothing_is_mounted(tmp_path):
    with pytest.raises(NodeDown, match="nothing is mounted"):
        connect(tmp_path / "app.db")
    assert not (tmp_path / "app.db").exists()


@pytest.mark.parametrize("mode", ["", "IMMEDIATE; DROP TABLE t", "SOON"])
def test_an_invalid_begin_mode_is_refused(connection, mode):
    with pytest.raises(ValueError, match="BEGIN"):
        connection.begin(mode)


def test_a_change_to_wal_beside_another_connection(path):
    """SQLite ignores the busy timeout here, so the refused connection has to retry."""
    other = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    other.execute("CREATE TABLE t(a)")
    other.execute("BEGIN IMMEDIATE")
    refused = []

    def execute(statement):
        try:
            return raw.execute(statement)
        except sqlite3.OperationalError as error:
            refused.append(str(error))
            if len(refused) == 2:
                other.execute("COMMIT")
            raise

    raw = sqlite3.connect(path, timeout=0, isolation_level=None)
    into_wal(execute)
    assert refused == ["database is locked"] * 2
    assert one(raw, "PRAGMA journal_mode") == "wal"
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        into_wal(lambda _: raw.execute("BEGIN IMMEDIATE"), 0)
    raw.close()
    other.close()
