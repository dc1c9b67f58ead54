"""The engine without a node: plain SQLite with the same settings."""

import io
import os
import sqlite3

import litefs_py
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.db.backends.signals import connection_created
from django.test.utils import override_settings
from litefs_django import errors
from litefs_django.db.transaction import deferred


def one(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchone()[0]


def test_connections_get_the_standard_pragmas():
    assert one("PRAGMA journal_mode") == "wal"
    assert one("PRAGMA foreign_keys") == 1
    assert one("PRAGMA synchronous") == 1
    assert one("PRAGMA busy_timeout") == 5000
    assert connection.litefs_name is None
    assert connection.connection.isolation_level is None


def test_the_file_is_in_the_folder():
    path = one("SELECT file FROM pragma_database_list")
    assert path == os.path.join(os.environ["PROJECT_DIR"], ".litefs", "app.db")


def test_transactions_begin_immediately():
    path = one("SELECT file FROM pragma_database_list")
    other = sqlite3.connect(path, timeout=0, isolation_level=None)
    with transaction.atomic(), pytest.raises(sqlite3.OperationalError, match="locked"):
        other.execute("BEGIN IMMEDIATE")
    with deferred(), transaction.atomic():
        other.execute("BEGIN IMMEDIATE")
        other.execute("ROLLBACK")
    other.close()


@pytest.fixture
def options():
    """Other OPTIONS for a test."""
    before = connection.settings_dict["OPTIONS"]
    connection.close()

    def change(**given):
        connection.settings_dict["OPTIONS"] = given

    yield change
    connection.close()
    connection.settings_dict["OPTIONS"] = before


def test_init_command_overrides_the_standard_pragmas(options):
    options(init_command="PRAGMA cache_size = -12345; PRAGMA synchronous = FULL; ")
    for _ in range(2):
        assert one("PRAGMA cache_size") == -12345
        assert one("PRAGMA synchronous") == 2
        connection.close()


def test_dbshell_opens_the_same_file(options, monkeypatch):
    ran = []
    monkeypatch.setattr("subprocess.run", lambda args, **_: ran.append(args))
    call_command("dbshell", "--", "-json")
    path = one("SELECT file FROM pragma_database_list")
    assert ran == [["sqlite3", path, "-cmd", ".timeout 5000", "-json"]]


def test_dbshell_runs_the_program_of_a_subclass(monkeypatch):
    class Client(connection.client_class):
        executable_name = "another-shell"

    ran = []
    monkeypatch.setattr("subprocess.run", lambda args, **_: ran.append(args[0]))
    Client(connection.client.connection).runshell([])
    assert ran == ["another-shell"]


def test_a_connection_is_not_reopened_in_a_manual_transaction(monkeypatch):
    """Otherwise, only its second half would be committed after a restart of the daemon."""
    one("SELECT 1")
    transaction.set_autocommit(False)
    try:
        raw = connection.connection
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE half(a)")
            cursor.execute("INSERT INTO half VALUES (1)")
        monkeypatch.setattr(connection, "_is_current", lambda raw: False)
        assert one("SELECT count(*) FROM half") == 1
        assert connection.connection is raw
        transaction.rollback()
        # Outside a transaction the connection is reopened, and keeps its autocommit setting.
        one("SELECT 1")
        assert connection.connection is not raw
        assert not transaction.get_autocommit()
    finally:
        monkeypatch.undo()
        transaction.rollback()
        transaction.set_autocommit(True)


def test_what_a_deferred_transaction_read_may_have_changed():
    path = one("SELECT file FROM pragma_database_list")
    other = sqlite3.connect(path, timeout=0, isolation_level=None)
    other.execute("CREATE TABLE seats(id INTEGER PRIMARY KEY, who)")
    other.execute("INSERT INTO seats VALUES (1, ''), (2, '')")
    seat = "UPDATE seats SET who = %s WHERE id = 1"
    with deferred(), transaction.atomic():
        assert one("SELECT who FROM seats WHERE id = 1") == ""
        other.execute("UPDATE seats SET who = 'x' WHERE id = 2")
        with connection.cursor() as cursor:
            cursor.execute(seat, ["me"])
    assert one("SELECT who FROM seats WHERE id = 1") == "me"
    with pytest.raises(errors.SerializationFailure), deferred(), transaction.atomic():
        one("SELECT who FROM seats WHERE id = 1")
        other.execute("UPDATE seats SET who = 'x' WHERE id = 1")
        with connection.cursor() as cursor:
            cursor.executemany(seat, iter([["you"]]))
    assert one("SELECT who FROM seats WHERE id = 1") == "x"
    other.execute("DROP TABLE seats")
    other.close()


def test_a_server_refuses_a_database_outside_the_mount(litefs, monkeypatch, tmp_path):
    """A server runs no system checks."""
    litefs(MOUNT=str(tmp_path / "mount"))
    connection.close()
    for name in (str(tmp_path / "app.db"), "../app.db"):
        monkeypatch.setitem(connection.settings_dict, "NAME", name)
        with pytest.raises(ImproperlyConfigured, match="not on the mount"):
            one("SELECT 1")
    assert not list(tmp_path.iterdir())
    monkeypatch.setitem(connection.settings_dict, "TEST", {"NAME": str(tmp_path / "test.db")})
    monkeypatch.setitem(connection.settings_dict, "NAME", str(tmp_path / "test_1.db"))
    assert one("SELECT 1") == 1
    connection.close()
    # Silencing the check allows it.
    monkeypatch.setitem(connection.settings_dict, "NAME", str(tmp_path / "app.db"))
    with override_settings(SILENCED_SYSTEM_CHECKS=["litefs.E002"]):
        assert one("SELECT 1") == 1
    connection.close()


def test_a_forked_child_opens_its_own_connection():
    one("SELECT 1")
    before = connection.connection
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        one("SELECT 1")
        os.write(writing, b"own" if connection.connection is not before else b"inherited")
        os._exit(0)
    os.waitpid(pid, 0)
    assert os.read(reading, 99) == b"own"
    os.close(reading)
    os.close(writing)
    assert connection.connection is before


def test_errors_are_both_djangos_and_ours():
    for kind in (
        litefs_py.NodeDown,
        litefs_py.QuorumLost,
        litefs_py.NotPrimaryError,
        litefs_py.SerializationFailure,
    ):
        found = errors.of_django(kind("why"))
        assert isinstance(found, OperationalError)
        assert isinstance(found, kind)
        assert str(found) == "why"
    found = errors.of_django(litefs_py.CommitOutcomeUnknown("why", ("1-2-3",)))
    assert isinstance(found, OperationalError)
    assert found.transactions == ("1-2-3",)


def test_no_database_is_created_while_nothing_is_mounted(litefs, tmp_path):
    litefs(MOUNT=str(tmp_path))
    connection.close()
    with pytest.raises(errors.NodeDown, match="nothing is mounted"):
        one("SELECT 1")
    assert not list(tmp_path.iterdir())


def test_the_debug_toolbar_sees_the_queries():
    """The toolbar wraps the backend's cursors in its own."""
    from debug_toolbar.panels.sql.tracking import wrap_cursor

    wrap_cursor(connection)
    try:
        assert one("SELECT 1") == 1
    finally:
        connection.close()
        for name in ("_djdt_cursor", "_djdt_chunked_cursor", "cursor", "chunked_cursor"):
            connection.__dict__.pop(name, None)


@pytest.mark.parametrize(("path", "name"), [("a/app.db", "a/app.db"), ("a/../../app.db", None)])
def test_a_database_in_a_folder_is_named_by_its_path(litefs, monkeypatch, tmp_path, path, name):
    litefs(MOUNT=str(tmp_path))
    monkeypatch.setitem(connection.settings_dict, "NAME", f"{tmp_path}/{path}")
    assert connection.litefs_name == name


def test_code_that_visits_every_model_works():
    from django.apps import apps

    for model in apps.get_app_config("litefs_django").get_models():
        assert list(model._default_manager.all()) == list(model._base_manager.all()) == []
    call_command("dumpdata", stdout=io.StringIO())
    call_command("makemigrations", "litefs_django", "--check", "--dry-run", verbosity=0)


def test_a_connection_with_temp_objects_is_reopened_only_after_it_was_closed(
    database, litefs_mount, monkeypatch
):
    def on_connection(connection, **_):
        connection.cursor().execute("CREATE TEMP VIEW everywhere AS SELECT 1")

    def restart():
        device = litefs_mount.device()
        monkeypatch.setattr(litefs_mount, "device", lambda: device + 1)

    monkeypatch.setattr(litefs_mount, "barrier", lambda _: None)
    database.cursor().execute("CREATE TEMP TABLE orders(x)")
    restart()
    for _ in range(2):
        with pytest.raises(errors.NodeDown, match="TEMP"):
            database.cursor().execute("DELETE FROM orders")
    # Django does this between requests.
    database.close_if_unusable_or_obsolete()
    connection_created.connect(on_connection)
    try:
        database.ensure_connection()
        restart()
        assert database.cursor().execute("SELECT * FROM everywhere").fetchall() == [(1,)]
    finally:
        connection_created.disconnect(on_connection)
