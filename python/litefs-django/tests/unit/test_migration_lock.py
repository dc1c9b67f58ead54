"""A `migrate` whose lock has passed to another run commits nothing more."""

import sqlite3
from contextlib import closing

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.db.models.signals import pre_migrate
from litefs_py import Mount

ORDER = "INSERT INTO orders VALUES (1)"


def write_alone():
    connection.cursor().execute(ORDER)


def write_in_a_transaction():
    with transaction.atomic():
        connection.cursor().execute(ORDER)


def write_a_script():
    connection.cursor().executescript(ORDER)


@pytest.mark.parametrize("write", [write_alone, write_in_a_transaction, write_a_script])
def test_a_migration_stops_when_it_has_lost_its_lock(database, litefs_mount, monkeypatch, write):
    monkeypatch.setattr(Mount, "barrier", lambda *_: None)

    def migration(**_):
        write()
        # This is the first thing that another run does with the lock.
        path = litefs_mount.file("litefs-django-migrate-holder.db")
        with closing(sqlite3.connect(path)) as other, other:
            other.execute("UPDATE holder SET name = 'another run'")
        write()

    pre_migrate.connect(migration)
    try:
        with pytest.raises(CommandError, match="has lost its lock"):
            call_command("migrate", verbosity=0)
    finally:
        pre_migrate.disconnect(migration)
    assert database.cursor().execute("SELECT count(*) FROM orders").fetchone() == (1,)
    # Other code in this process is not affected.
    write()


def test_looking_at_the_plan_takes_no_lock(database, litefs_mount):
    path = litefs_mount.file("litefs-django-migrate.db")
    with closing(sqlite3.connect(path)) as other:
        other.execute("PRAGMA journal_mode = WAL")
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(SystemExit):
            call_command("migrate", "--check", "--lock-timeout=0", verbosity=0)
