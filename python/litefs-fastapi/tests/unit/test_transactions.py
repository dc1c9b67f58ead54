"""When transactions take the write lock, and when they let go of it; on plain SQLite, which has the same locks."""

import asyncio
import os
import sqlite3
import threading

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from litefs_fastapi import Litefs
from litefs_fastapi.mode import reading
from litefs_py import NodeDown, SerializationFailure, UnsafeMigration
from litefs_py.cluster import wait_for
from sqlalchemy import String, event, inspect, text
from sqlalchemy.exc import OperationalError


@pytest.fixture
def litefs(tmp_path, monkeypatch):
    # On a busy machine, releasing the lock can take any time.
    monkeypatch.setattr("litefs_fastapi.transaction._RELEASE_TIMEOUT", 120)
    return Litefs(enabled=False, folder=tmp_path)


@pytest.fixture
def engine(litefs):
    engine = litefs.create_engine("app.db")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER)"))
        connection.execute(text("INSERT INTO t VALUES (1, 0), (2, 0)"))
    yield engine
    engine.dispose()


@pytest.fixture
def other(engine, tmp_path):
    """Another program, which does not wait."""
    other = sqlite3.connect(tmp_path / "app.db", timeout=0, isolation_level=None)
    yield other
    other.close()


def one(connection, statement):
    return connection.execute(text(statement)).scalar()


def can_write(other):
    try:
        other.execute("UPDATE t SET n = n + 1 WHERE id = 2")
    except sqlite3.OperationalError:
        return False
    return True


def test_an_idle_transaction_that_only_read_blocks_nobody(engine, other, may_be_idle):
    with engine.connect() as connection:
        assert one(connection, "SELECT n FROM t WHERE id = 2") == 0
        assert not can_write(other)
        may_be_idle.set()
        wait_for(lambda: can_write(other), 120, "the write lock is free")
        # It keeps its snapshot.
        assert one(connection, "SELECT n FROM t WHERE id = 2") == 0
        with pytest.raises(SerializationFailure, match="Run it again"):
            connection.execute(text("UPDATE t SET n = n + 10 WHERE id = 2"))
    assert other.execute("SELECT n FROM t WHERE id = 2").fetchone() == (1,)


def test_a_transaction_that_wrote_keeps_the_lock(engine, other):
    with engine.connect() as connection:
        connection.execute(text("UPDATE t SET n = 5 WHERE id = 1"))
        one(connection, "SELECT count(*) FROM t")
        threading.Event().wait(0.3)
        assert not can_write(other)
        connection.rollback()
    assert other.execute("SELECT n FROM t WHERE id = 1").fetchone() == (0,)


def test_a_write_through_the_driver_is_not_committed_by_a_pause(engine, other, monkeypatch):
    monkeypatch.setattr("litefs_fastapi.transaction.held.add", lambda _: None)
    monkeypatch.setattr("litefs_fastapi.transaction.IDLE", 0)
    with engine.connect() as connection:
        one(connection, "SELECT count(*) FROM t")
        connection.connection.cursor().execute("DELETE FROM t")
        assert connection.info["litefs_transaction"].let_go()
        connection.rollback()
    assert other.execute("SELECT count(*) FROM t").fetchone() == (2,)


def test_an_explicit_immediate_transaction_keeps_the_lock(engine, other):
    firm = engine.execution_options(litefs_begin="IMMEDIATE")
    with firm.connect() as connection:
        one(connection, "SELECT count(*) FROM t")
        threading.Event().wait(0.3)
        assert not can_write(other)


def test_schema_inspection_keeps_the_lock(engine, other):
    """`create_all` on several nodes at once: the second finds what the first made."""
    with engine.connect() as connection:
        assert not inspect(connection).has_table("new")
        assert not can_write(other)


def test_savepoints_outlive_a_pause(engine, other):
    with engine.connect() as connection:
        with connection.begin_nested() as savepoint:
            one(connection, "SELECT count(*) FROM t")
            threading.Event().wait(0.2)
            connection.execute(text("UPDATE t SET n = 7 WHERE id = 1"))
            savepoint.rollback()
        connection.execute(text("UPDATE t SET n = 8 WHERE id = 2"))
        connection.commit()
    assert other.execute("SELECT n FROM t ORDER BY id").fetchall() == [(0,), (8,)]


def test_reading_first_and_writing_then(engine, other):
    """What others changed meanwhile matters only where it was read."""
    with reading(), engine.connect() as connection:
        assert one(connection, "SELECT n FROM t WHERE id = 1") == 0
        assert can_write(other)
        connection.execute(text("UPDATE t SET n = 3 WHERE id = 1"))
        connection.commit()
    assert other.execute("SELECT n FROM t ORDER BY id").fetchall() == [(3,), (1,)]
    with reading(), engine.connect() as connection:
        one(connection, "SELECT n FROM t WHERE id = 2")
        assert can_write(other)
        for _ in range(2):
            # Retrying in the same transaction does not help.
            with pytest.raises(SerializationFailure):
                connection.execute(text("UPDATE t SET n = 1 WHERE id = 2"))
    assert other.execute("SELECT n FROM t WHERE id = 2").fetchone() == (2,)


@pytest.mark.parametrize("mode", [None, True], ids=["writes", "reads"])
@pytest.mark.usefixtures("may_be_idle")
def test_concurrent_increments_are_not_lost(litefs, other, mode):
    """Every increment that returned is counted."""
    # A thread that waits for longer than the busy timeout begins without the lock, and may then be refused.
    engine = litefs.create_engine("app.db", busy_timeout=120)
    done, refused = [], []

    def count():
        for _ in range(10):
            try:
                with reading(bool(mode)), engine.connect() as connection:
                    n = one(connection, "SELECT n FROM t WHERE id = 1")
                    connection.execute(text(f"UPDATE t SET n = {n + 1} WHERE id = 1"))
                    connection.commit()
                done.append(1)
            except SerializationFailure:
                refused.append(1)

    threads = [threading.Thread(target=count) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    engine.dispose()
    assert other.execute("SELECT n FROM t WHERE id = 1").fetchone() == (len(done),)
    assert mode or not refused


def test_reads_go_on_while_another_one_writes(litefs, engine, other):
    hasty = litefs.create_engine("app.db", busy_timeout=0.1)
    other.execute("BEGIN IMMEDIATE")
    with hasty.connect() as connection:
        assert one(connection, "SELECT count(*) FROM t") == 2
        with pytest.raises(OperationalError, match="locked"):
            connection.execute(text("UPDATE t SET n = 1"))
    other.execute("ROLLBACK")
    hasty.dispose()


def test_autocommit(litefs, engine, other):
    whole = litefs.create_engine("app.db", isolation_level="AUTOCOMMIT")
    for some in (engine.execution_options(isolation_level="AUTOCOMMIT"), whole):
        with some.connect() as connection:
            connection.execute(text("INSERT INTO t(n) VALUES (9)"))
            assert can_write(other)
            connection.execute(text("VACUUM"))
            assert connection.execute(text("PRAGMA wal_checkpoint(TRUNCATE)")).first()[0] == 0
    assert other.execute("SELECT count(*) FROM t WHERE n = 9").fetchone() == (2,)
    # The next user gets the connection in its original state.
    with engine.connect() as connection:
        connection.execute(text("DELETE FROM t"))
    assert other.execute("SELECT count(*) FROM t").fetchone() == (4,)
    whole.dispose()


def test_nobody_waits_for_a_daemon_that_hangs(engine, monkeypatch):
    """Simulate a release of the lock that hangs."""
    monkeypatch.setattr("litefs_fastapi.transaction._RELEASE_TIMEOUT", 0.01)
    with engine.connect() as connection:
        one(connection, "SELECT count(*) FROM t")
        with connection.info["litefs_transaction"]._turn, pytest.raises(NodeDown):
            one(connection, "SELECT count(*) FROM t")


def test_a_transaction_can_be_ended_with_sql(engine, other):
    with engine.connect() as connection:
        connection.execute(text("UPDATE t SET n = 5 WHERE id = 1"))
        connection.exec_driver_sql("COMMIT")
        connection.execute(text("UPDATE t SET n = 6 WHERE id = 1"))
        connection.rollback()
    assert other.execute("SELECT n FROM t WHERE id = 1").fetchone() == (5,)


def test_concurrent_statements_on_one_connection(litefs, engine, other):
    """Concurrent statements under asyncio do not deadlock."""

    async def work():
        awaited = litefs.create_async_engine("app.db")
        async with awaited.connect() as connection:
            count = text("SELECT count(*) FROM t")
            found = await asyncio.gather(*(connection.execute(count) for _ in range(5)))
            assert [result.scalar() for result in found] == [2] * 5
            wait_for(lambda: can_write(other), 120, "the write lock is free")
        await awaited.dispose()

    asyncio.run(work())


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_fork_while_a_transaction_is_idle(litefs, engine, other):
    """SQLite thinks that the child holds the parent's write lock too, so the child reads without it."""
    hasty = litefs.create_engine("app.db", busy_timeout=0.1)
    with hasty.connect() as connection:
        one(connection, "SELECT count(*) FROM t")
        pid = os.fork()
        if pid == 0:
            with hasty.connect() as own:
                os._exit(0 if one(own, "SELECT count(*) FROM t") == 2 else 1)
        assert os.waitpid(pid, 0)[1] == 0
        wait_for(lambda: can_write(other), 120, "the write lock is free")
    hasty.dispose()


# Alembic


@pytest.fixture
def family(engine):
    with engine.begin() as connection:
        for statement in (
            "CREATE TABLE parent(id INTEGER PRIMARY KEY, name VARCHAR(10))",
            "CREATE TABLE child(id INTEGER PRIMARY KEY, parent REFERENCES parent ON DELETE CASCADE)",
            "INSERT INTO parent VALUES (1, 'a'), (2, 'b')",
            "INSERT INTO child VALUES (1, 1), (2, 2), (3, 2)",
        ):
            connection.execute(text(statement))
    return engine


def widen(connection):
    """Uses batch mode, which recreates the table."""
    operations = Operations(MigrationContext.configure(connection))
    with operations.batch_alter_table("parent", recreate="always") as batch:
        batch.alter_column("name", type_=String(50), existing_type=String(10))


def test_batch_mode_works_by_default(family, other):
    with family.begin() as connection:
        widen(connection)
    assert other.execute("SELECT count(*) FROM child").fetchone() == (3,)


def enforce_foreign_keys(engine):
    event.listen(engine, "connect", lambda raw, _: raw.execute("PRAGMA foreign_keys = ON"))
    engine.dispose()


def test_batch_mode_with_foreign_keys_deletes_no_rows_of_other_tables(family, other):
    enforce_foreign_keys(family)
    with pytest.raises(UnsafeMigration, match="child refers to it"), family.begin() as connection:
        widen(connection)
    assert other.execute("SELECT count(*) FROM child").fetchone() == (3,)
    with family.connect() as connection:
        connection.execute(text("PRAGMA foreign_keys = OFF"))
        widen(connection)
        assert connection.execute(text("PRAGMA foreign_key_check")).all() == []
        connection.commit()
    assert other.execute("SELECT count(*) FROM child").fetchone() == (3,)
    assert (
        "VARCHAR(50)"
        in other.execute("SELECT sql FROM sqlite_master WHERE name = 'parent'").fetchone()[0]
    )


def test_an_ordinary_drop_table_is_allowed(family):
    enforce_foreign_keys(family)
    with family.begin() as connection:
        connection.execute(text('DROP TABLE "child"'))
        connection.execute(text("DROP TABLE IF EXISTS parent"))
