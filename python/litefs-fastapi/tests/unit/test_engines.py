"""Engines without a node: plain SQLite with the same settings."""

import asyncio
import os
import pickle
import sqlite3

import litefs_py
import pytest
import sqlmodel
from litefs_fastapi import Litefs
from litefs_fastapi.mode import reading
from litefs_fastapi.options import Settings
from litefs_fastapi.sqlalchemy import create_engine
from litefs_py import NodeDown, SettingsError
from litefs_py.adapters.config.app import AppSettings
from litefs_py.usecases import writes
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError, OperationalError


class Note(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    text: str


@pytest.fixture
def litefs(tmp_path):
    return Litefs(enabled=False, folder=tmp_path)


@pytest.fixture
def engine(litefs):
    engine = litefs.create_engine("app.db")
    sqlmodel.SQLModel.metadata.create_all(engine)
    yield engine
    engine.dispose()


def one(connection, statement):
    return connection.execute(text(statement)).scalar()


def test_connections_get_the_standard_pragmas(engine):
    with engine.connect() as connection:
        assert one(connection, "PRAGMA journal_mode") == "wal"
        assert one(connection, "PRAGMA foreign_keys") == 0
        assert one(connection, "PRAGMA synchronous") == 1
        assert one(connection, "PRAGMA busy_timeout") == 5000


@pytest.mark.usefixtures("may_be_idle")
def test_how_transactions_begin(engine, tmp_path):
    other = sqlite3.connect(tmp_path / "app.db", timeout=0, isolation_level=None)
    with engine.connect() as connection:
        one(connection, "SELECT count(*) FROM note")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other.execute("BEGIN IMMEDIATE")
    deferred = engine.execution_options(litefs_begin="DEFERRED")
    with deferred.connect() as connection:
        one(connection, "SELECT count(*) FROM note")
        other.execute("BEGIN IMMEDIATE")
        other.execute("ROLLBACK")
    with reading(), engine.connect() as connection:
        one(connection, "SELECT count(*) FROM note")
        other.execute("BEGIN IMMEDIATE")
        other.execute("ROLLBACK")
    wrong = engine.execution_options(litefs_begin="SOON")
    with wrong.connect() as connection, pytest.raises(ValueError, match="litefs_begin"):
        connection.begin()
    other.close()


def test_rollback_savepoint_and_errors(engine):
    with sqlmodel.Session(engine) as session:
        session.add(Note(id=1, text="kept"))
        session.commit()
        with session.begin_nested() as nested:
            session.add(Note(id=2, text="not kept"))
            session.flush()
            nested.rollback()
        session.commit()
        session.add(Note(id=1, text="twice"))
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        assert [note.id for note in session.exec(sqlmodel.select(Note))] == [1]


def test_the_async_engine_reads_and_writes(litefs, engine):
    async def work():
        awaited = litefs.create_async_engine("app.db")
        async with awaited.begin() as connection:
            with writes.watching() as names:
                await connection.execute(text("INSERT INTO note(text) VALUES ('x') RETURNING id"))
                assert names == {"app.db"}
        async with awaited.connect() as connection:
            found = await connection.execute(text("SELECT count(*) FROM note"))
            assert found.scalar() == 1
            assert (await connection.execute(text("PRAGMA journal_mode"))).scalar() == "wal"
        await awaited.dispose()

    asyncio.run(work())


def test_writes_are_reported_to_watchers(engine):
    with writes.watching() as names, sqlmodel.Session(engine) as session:
        session.exec(sqlmodel.select(Note)).all()
        assert not names
        session.add(Note(text="x"))
        session.commit()
        assert names == {"app.db"}


def test_a_forked_child_opens_its_own_connection(engine):
    connection = engine.connect()
    before = connection.connection.dbapi_connection
    connection.close()
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        with engine.connect() as connection:
            own = connection.connection.dbapi_connection is not before
            os.write(writer, b"own" if own else b"inherited")
        os._exit(0)
    os.waitpid(pid, 0)
    assert os.read(reader, 99) == b"own"
    os.close(reader)
    os.close(writer)


@pytest.mark.parametrize("name", ["/tmp/x.db", "../x.db", "sub/../../x.db", "sqlite:///x.db"])
def test_a_database_outside_the_mount_is_refused(tmp_path, name):
    litefs = Litefs(mount=tmp_path, secret="s")
    for create in (litefs.create_engine, litefs.create_async_engine):
        with pytest.raises(SettingsError, match="no other node would have it"):
            create(name)


def test_typed_arguments_match_the_settings():
    assert set(Settings.__annotations__) == set(AppSettings.model_fields)


def test_git_ignores_the_development_directory(tmp_path):
    Litefs(enabled=False, folder=tmp_path / "new").create_engine("app.db")
    assert (tmp_path / "new/.gitignore").read_text() == "*\n"
    # An existing directory may hold a project.
    Litefs(enabled=False, folder=tmp_path).create_engine("app.db")
    assert not (tmp_path / ".gitignore").exists()


def test_no_database_is_created_while_nothing_is_mounted(tmp_path):
    engine = Litefs(mount=tmp_path, secret="s").create_engine("notes/app.db")
    with pytest.raises(NodeDown, match="nothing is mounted") as raised:
        engine.connect()
    assert isinstance(raised.value, OperationalError)
    assert not list(tmp_path.iterdir())


def test_settings_are_read_from_the_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("LITEFS_ENABLED", "false")
    monkeypatch.setenv("LITEFS_FOLDER", str(tmp_path))
    monkeypatch.setenv("LITEFS_API", "http://127.0.0.1:8008,http://10.0.0.2:8008")
    settings = Litefs.from_environment().settings
    assert (settings.enabled, settings.folder) == (False, tmp_path)
    assert len(settings.api) == 2
    monkeypatch.setenv("LITEFS_BUSY_TIMEOUT", "soon")
    with pytest.raises(SettingsError, match="LITEFS_BUSY_TIMEOUT: "):
        Litefs.from_environment()
    with pytest.raises(SettingsError, match="did you mean mount?"):
        Litefs(muont="/x")


def test_a_missing_directory_is_created(litefs_mount):
    engine = create_engine(litefs_mount, "notes/100%?/app.db")
    engine.connect().close()
    engine.dispose()
    assert litefs_mount.file("notes/100%?/app.db").is_file()


@pytest.mark.parametrize(
    ("kind", "failing"),
    [
        (litefs_py.QuorumLost, "INSERT"),
        (litefs_py.NodeDown, "INSERT"),
        (lambda text: litefs_py.NotPrimaryError(text, "n2"), "INSERT"),
        (lambda text: litefs_py.CommitOutcomeUnknown(text, ("1-2-3",)), "COMMIT"),
    ],
)
def test_the_clusters_errors_are_also_sqlalchemys(engine, refuse, kind, failing):
    ours = kind("there is no leader")
    with pytest.raises(OperationalError) as raised, engine.begin() as connection:
        refuse(connection.connection.dbapi_connection, failing, kind)
        connection.execute(text("INSERT INTO note(text) VALUES ('x')"))
    # A task queue pickles the exception of a job.
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert isinstance(error, type(ours))
        assert isinstance(error.orig, type(ours))
        assert str(error) == str(ours)
        assert vars(ours).items() <= vars(error).items()
        assert error.connection_invalidated == isinstance(ours, NodeDown)


@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_pooled_connection_with_temp_objects_is_not_replaced_silently(
    litefs_mount, monkeypatch, is_dropped
):
    engine = create_engine(litefs_mount, "app.db")
    with engine.begin() as connection:
        connection.execute(text("CREATE TEMP TABLE note(x)"))
        if is_dropped:
            connection.execute(text("DROP TABLE note"))
    device = litefs_mount.device()
    monkeypatch.setattr(litefs_mount, "device", lambda: device + 1)
    monkeypatch.setattr(litefs_mount, "barrier", lambda _: None)
    if not is_dropped:
        with pytest.raises(OperationalError, match="TEMP") as raised:
            engine.connect()
        assert isinstance(raised.value, NodeDown)
    with engine.connect() as connection:
        assert one(connection, "SELECT count(*) FROM sqlite_temp_master") == 0
    engine.dispose()


def test_temp_objects_work_with_asyncio(litefs):
    async def work():
        engine = litefs.create_async_engine("app.db")
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TEMP TABLE note AS SELECT 7 AS x"))
            found = await connection.scalar(text("SELECT x FROM note"))
        await engine.dispose()
        return found

    assert asyncio.run(work()) == 7
