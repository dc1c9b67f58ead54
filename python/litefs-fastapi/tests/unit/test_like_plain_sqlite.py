"""SQLAlchemy's everyday patterns give the same results with our engine as with SQLAlchemy's own.

Each pattern gets an engine, and `other`, which runs a statement as another program that does not wait.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing, suppress

import pytest
import sqlalchemy as sa
from litefs_fastapi import Litefs
from sqlalchemy import event, exc, orm, text
from sqlalchemy.dialects.sqlite import insert


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    n: orm.Mapped[int] = orm.mapped_column(default=0)
    parent: orm.Mapped[int | None] = orm.mapped_column(sa.ForeignKey("item.id"))


COUNT = sa.select(sa.func.count(Item.id))
ADD = "INSERT INTO item(n) VALUES (7)"
PATTERNS = {}


def pattern(function):
    PATTERNS[function.__name__] = function
    return function


@pattern
def unit_of_work(engine, other):
    with orm.Session(engine) as session:
        session.add_all([Item(n=1), Item(n=2, parent=1)])
        session.get(Item, 1).n = 5
        session.delete(session.get(Item, 2))
        session.merge(Item(id=9, n=9))
        session.commit()
        session.add(Item(n=3))
        session.flush()
        session.rollback()
        return session.scalar(COUNT)


@pattern
def replacing_and_rebuilding_a_parent(engine, other):
    with engine.begin() as connection:
        for statement in (
            "CREATE TABLE child(item REFERENCES item ON DELETE CASCADE)",
            "INSERT INTO item(id, n) VALUES (20, 1), (21, 1)",
            "INSERT INTO child VALUES (20), (21)",
            "INSERT OR REPLACE INTO item(id, n) VALUES (20, 2)",
            "CREATE TABLE new_item AS SELECT * FROM item",
            "DROP TABLE item",
            "ALTER TABLE new_item RENAME TO item",
        ):
            connection.execute(text(statement))
        return connection.scalar(text("SELECT count(*) FROM child"))


@pattern
def a_pragma_stays_with_its_pooled_connection(engine, other):
    found = []
    for value in ("OFF", "ON", "OFF"):
        with engine.connect() as connection:
            connection.execute(text(f"PRAGMA foreign_keys = {value}"))
        with engine.connect() as connection:
            found.append(connection.scalar(text("PRAGMA foreign_keys")))
    return found


@pattern
def bulk_statements(engine, other):
    with engine.begin() as connection:
        ids = connection.scalars(sa.insert(Item).returning(Item.id), [{"n": 1}, {"n": 2}]).all()
        connection.execute(text("UPDATE item SET n = :n WHERE id = :n"), [{"n": 1}, {"n": 2}])
        upsert = insert(Item).values(id=1).on_conflict_do_update(["id"], set_={"n": 8})
        return ids, connection.execute(upsert).rowcount


@pattern
def recovery_from_a_violated_constraint(engine, other):
    with orm.Session(engine) as session:
        session.add(Item(id=3))
        with pytest.raises(exc.IntegrityError), session.begin_nested():
            session.execute(sa.insert(Item).values(id=1))
        with session.begin_nested():
            session.add(Item(id=4))
        session.commit()


@pattern
def savepoints_before_the_first_write(engine, other):
    with engine.begin() as connection:
        with connection.begin_nested():
            connection.scalar(COUNT)
        with connection.begin_nested() as outer:
            connection.begin_nested().rollback()
            with connection.begin_nested():
                connection.execute(text(ADD))
            outer.rollback()
        connection.execute(sa.insert(Item).values(n=8))


@pattern
def polling_with_one_session(engine, other):
    with orm.Session(engine) as session:
        return session.scalar(COUNT), other(ADD), session.scalar(COUNT)


@pattern
def many_reads_and_then_a_write(engine, other):
    with orm.Session(engine) as session:
        for _ in range(101):
            session.execute(sa.select(Item.id).order_by(sa.func.random()).limit(1)).all()
        written = other(ADD)
        session.add(Item(n=1))
        session.commit()
        return written


@pattern
def reads_that_look_like_writes(engine, other):
    with engine.connect() as connection:
        connection.scalar(text("/* a report */ SELECT 1 FROM item"))
        connection.scalar(
            text("WITH a AS (SELECT replace('update', 'u', '') FROM item) SELECT * FROM a")
        )
        return other(ADD)


@pattern
def a_read_beside_a_writer(engine, other):
    other("BEGIN IMMEDIATE")
    with engine.connect() as connection:
        count = connection.scalar(COUNT)
        with pytest.raises(exc.OperationalError, match="database is locked"):
            connection.execute(text(ADD))
        other("ROLLBACK")
        connection.execute(text(ADD))
        connection.commit()
    return count


@pattern
def a_write_keeps_others_out_until_it_ends(engine, other):
    with engine.connect() as connection:
        connection.execute(text(ADD))
        during = other(ADD)
        connection.commit()
        return during, other(ADD)


@pattern
def writing_while_streaming(engine, other):
    with orm.Session(engine) as session:
        for item in session.scalars(sa.select(Item).execution_options(yield_per=1)):
            item.n += 1
            session.flush()
        session.commit()


@pattern
def a_change_of_the_schema_without_a_commit(engine, other):
    with engine.connect() as connection:
        connection.execute(text("CREATE TABLE more(x)"))
    return sa.inspect(engine).get_table_names()


@pattern
def reflection_and_drop_all(engine, other):
    found = sa.MetaData()
    found.reflect(engine)
    found.drop_all(engine)
    found.create_all(engine)
    return [column.name for column in found.tables["item"].columns]


@pattern
def maintenance(engine, other):
    with engine.connect() as connection:
        for statement in ("VACUUM", "PRAGMA user_version = 4", "ANALYZE"):
            connection.execute(text(statement))
        connection.commit()
        return connection.scalar(text("PRAGMA user_version"))


@pattern
def autocommit_for_one_connection(engine, other):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(text(ADD))
    with engine.connect() as connection:
        connection.execute(text(ADD))


@pattern
def the_drivers_cursor_in_the_same_transaction(engine, other):
    """pandas does this."""
    with engine.begin() as connection:
        connection.connection.cursor().execute(ADD)
        connection.execute(text(ADD))


@pattern
def the_begin_recipe_of_sqlalchemys_manual(engine, other):
    engine.dispose()
    event.listen(engine, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    for end in (sa.Connection.commit, sa.Connection.rollback):
        with engine.connect() as connection:
            connection.execute(text(ADD))
            end(connection)


@pattern
def a_row_without_its_parent(engine, other):
    with suppress(exc.IntegrityError), engine.begin() as connection:
        connection.execute(sa.insert(Item).values(parent=99))


@pattern
def a_rollback_after_a_savepoint(engine, other):
    with engine.connect() as connection, connection.begin_nested():
        connection.execute(text(ADD))


@pattern
def a_rollback_after_a_write_with_a_with_clause(engine, other):
    with engine.connect() as connection:
        connection.execute(text("WITH a AS (SELECT 7) INSERT INTO item(n) SELECT * FROM a"))


# The differences that docs/applications/sqlalchemy.md lists. In these patterns, plain SQLite keeps a row that we do not.
KEEPS_NO_ROW = {
    "a_rollback_after_a_savepoint",
    "a_rollback_after_a_write_with_a_with_clause",
}
ROWS = [(1, 0, None), (2, 0, None)]
# The default level begins with the write lock, so here the other program has to wait, or a table is rolled back.
AT_THE_DEFAULT_LEVEL = {
    "polling_with_one_session": ((2, False, 2), ROWS),
    "many_reads_and_then_a_write": (False, [*ROWS, (3, 1, None)]),
    "reads_that_look_like_writes": (False, ROWS),
    "a_change_of_the_schema_without_a_commit": (["item"], ROWS),
}


def outcome(name, engine, path, timeout=0):
    """Returns the pattern's result, and the rows that it leaves."""

    def other(statement):
        with suppress(sqlite3.OperationalError):
            return bool(program.execute(statement))
        return False

    Base.metadata.create_all(engine)
    with closing(sqlite3.connect(path, timeout=timeout, isolation_level=None)) as program:
        program.execute("PRAGMA journal_mode = WAL")
        program.execute("INSERT INTO item(n) VALUES (0), (0)")
        try:
            return PATTERNS[name](engine, other), program.execute("SELECT * FROM item").fetchall()
        finally:
            engine.dispose()


def expected(name, tmp_path):
    path = tmp_path / "plain.db"
    result, rows = outcome(name, sa.create_engine(f"sqlite:///{path}?timeout=0"), path)
    if name in KEEPS_NO_ROW:
        assert len(rows) == 3
        return result, ROWS
    return result, rows


@pytest.mark.parametrize("name", PATTERNS)
@pytest.mark.usefixtures("may_be_idle")
def test_each_engine_agrees_with_plain_sqlite(name, tmp_path):
    plain = expected(name, tmp_path)
    litefs = Litefs(enabled=False, folder=tmp_path, busy_timeout=0.01)

    engine = litefs.create_engine("default.db")
    assert outcome(name, engine, tmp_path / "default.db") == AT_THE_DEFAULT_LEVEL.get(name, plain)

    engine = litefs.create_engine("sync.db", isolation_level="READ COMMITTED")
    assert outcome(name, engine, tmp_path / "sync.db") == plain

    engine = litefs.create_async_engine("async.db", isolation_level="READ COMMITTED").sync_engine
    assert (
        asyncio.run(sa.util.greenlet_spawn(outcome, name, engine, tmp_path / "async.db")) == plain
    )


@pytest.mark.integration
def test_a_follower_agrees_with_plain_sqlite(litefs_cluster, tmp_path):
    node = litefs_cluster.followers()[0]
    litefs = Litefs(mount=node.mount.path, api=node.socket, busy_timeout=60)
    # On a node, even a free lock takes some time, and these two would wait for the whole timeout.
    waiting = {"a_read_beside_a_writer", "a_write_keeps_others_out_until_it_ends"}
    for name in sorted(PATTERNS.keys() - waiting):
        (tmp_path / name).mkdir()
        engine = litefs.create_engine(f"patterns/{name}.db", isolation_level="READ COMMITTED")
        found = outcome(name, engine, node.mount.file(f"patterns/{name}.db"), timeout=60)
        assert found == expected(name, tmp_path / name), name


def test_read_committed_can_be_chosen_wherever_sqlalchemy_takes_a_level(tmp_path):
    litefs = Litefs(enabled=False, folder=tmp_path)
    default = litefs.create_engine("app.db", pool_size=1)
    chosen = litefs.create_engine("app.db", pool_size=1, isolation_level="READ COMMITTED")

    def level(engine, **options):
        with engine.connect().execution_options(**options) as connection:
            connection.scalar(text("SELECT count(*) FROM sqlite_master"))
            has_begun = connection.connection.dbapi_connection.in_transaction
            return connection.get_isolation_level(), has_begun

    assert level(default, isolation_level="READ COMMITTED") == ("READ COMMITTED", False)
    assert level(default) == ("SERIALIZABLE", True)
    derived = default.execution_options(isolation_level="READ COMMITTED")
    assert level(derived) == ("READ COMMITTED", False)
    assert level(chosen, isolation_level="SERIALIZABLE") == ("SERIALIZABLE", True)
    assert level(chosen) == ("READ COMMITTED", False)
    assert level(chosen, litefs_begin="IMMEDIATE") == ("READ COMMITTED", True)
    default.dispose()
    chosen.dispose()


def test_concurrent_writes_on_one_connection_share_a_transaction(tmp_path):
    litefs = Litefs(enabled=False, folder=tmp_path)
    engine = litefs.create_async_engine("app.db", isolation_level="READ COMMITTED")

    async def work():
        async with engine.connect() as connection:
            await connection.run_sync(Base.metadata.create_all)
            await asyncio.gather(*(connection.execute(text(ADD)) for _ in range(3)))
            during = await connection.scalar(COUNT)
            await connection.rollback()
            counts = during, await connection.scalar(COUNT)
        await engine.dispose()
        return counts

    assert asyncio.run(work()) == (3, 0)


def test_the_drivers_own_autocommit_option(tmp_path):
    """SQLAlchemy's manual recommends `autocommit=False`. The driver has that option since Python 3.12."""
    options = [{"autocommit": False}, {"autocommit": True}] if sys.version_info >= (3, 12) else [{}]
    for number, arguments in enumerate(options):
        plain, ours = tmp_path / f"plain{number}.db", tmp_path / f"ours{number}.db"
        plain_engine = sa.create_engine(f"sqlite:///{plain}", connect_args=arguments)
        engine = Litefs(enabled=False, folder=tmp_path).create_engine(
            ours.name, connect_args=arguments
        )
        assert outcome("unit_of_work", engine, ours) == outcome("unit_of_work", plain_engine, plain)
