"""The lock that lets one `migrate` run in the cluster at a time.

It is the write lock of a dedicated database on the mount. It needs no cleanup, because it is released when its holder
dies. But a node that is down or cut off loses it while the holder runs on, and SQLite does not tell the holder. So each
holder also writes a random name into a second database, and checks before each commit that the name is still there.
"""

from __future__ import annotations

import os
import secrets
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar

from litefs_py import Connection, LitefsError, Mount, connect
from litefs_py.framework.sql import Code, code_of

from litefs_django.errors import MigrationLockLost

LOCK_DATABASE = "litefs-django-migrate.db"
HOLDER_DATABASE = "litefs-django-migrate-holder.db"
# The holder waits this long for a failover, or for its node to return.
_OUTAGE_SECONDS = 30.0

_check: ContextVar[Callable[[], None] | None] = ContextVar("litefs_django_migration", default=None)


class LockTimeout(Exception):
    """The lock was not granted in time."""


def require_lock_if_migrating() -> None:
    """Raises `MigrationLockLost` if the caller is inside `held`, and no longer has the lock."""
    check = _check.get()
    if check is not None:
        check()


@contextmanager
def held(mount: Mount, timeout: float, on_wait: Callable[[], None]) -> Iterator[None]:
    """Holds the lock inside the block. It calls `on_wait` once if another run has it."""
    with _opened(mount, LOCK_DATABASE) as lock, _opened(mount, HOLDER_DATABASE) as holder:
        _acquire(lock, timeout, on_wait)
        name = secrets.token_hex()
        holder.run_in_transaction(
            lambda _: _record(holder, name), timeout=_OUTAGE_SECONDS, retry_unknown=True
        )
        before = _check.set(lambda: _require_holder(holder, name))
        try:
            yield
        finally:
            _check.reset(before)


@contextmanager
def _opened(mount: Mount, database: str) -> Iterator[Connection]:
    # The busy timeout is long for the sake of a first run, which creates the database beside other first runs.
    connection = connect(
        database, mount=mount, busy_timeout=_OUTAGE_SECONDS, check_same_thread=False
    )
    with closing(connection):
        connection.execute("PRAGMA busy_timeout = 1000")
        # Root often runs the first migration, and the site's user the later ones. The file holds no data.
        with suppress(OSError):
            if os.stat(mount.file(database)).st_mode & 0o666 != 0o666:
                os.chmod(mount.file(database), 0o666)
        yield connection


def _acquire(lock: Connection, timeout: float, on_wait: Callable[[], None]) -> None:
    end = time.monotonic() + timeout
    has_waited = False
    while True:
        try:
            # Other nodes see a database only after its first commit.
            if not lock.execute("SELECT 1 FROM sqlite_master").fetchone():
                lock.execute("CREATE TABLE IF NOT EXISTS held(by)")
            lock.begin()
            return
        except sqlite3.OperationalError as error:
            if code_of(error) is not Code.BUSY:
                raise
            is_held = not isinstance(error, LitefsError)
            if time.monotonic() > end:
                reason = (
                    "another migrate runs on a node of the cluster"
                    if is_held
                    else "the node was unable to write"
                )
                raise LockTimeout(f"{reason}, for more than {timeout:g} s ({error})") from error
        if is_held and not has_waited:
            on_wait()
            has_waited = True


def _record(holder: Connection, name: str) -> None:
    holder.execute("CREATE TABLE IF NOT EXISTS holder(id INTEGER PRIMARY KEY, name TEXT)")
    holder.execute("REPLACE INTO holder VALUES (1, ?)", [name])


def _require_holder(holder: Connection, name: str) -> None:
    try:
        # A transaction with the write lock sees the latest state of the cluster.
        names = holder.run_in_transaction(
            lambda _: holder.execute("SELECT name FROM holder").fetchall(),
            timeout=_OUTAGE_SECONDS,
            retry_unknown=True,
        )
    except sqlite3.Error as error:
        raise MigrationLockLost(f"migrate cannot confirm that it has its lock: {error}") from error
    if names != [(name,)]:
        raise MigrationLockLost(
            "migrate has lost its lock to another run, because this node was down or cut off"
        )
