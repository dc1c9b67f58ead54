"""SQLAlchemy 2 and SQLModel on a mount: engines, sync and async, with the settings that production needs.

By default, a transaction begins with the cluster's write lock, and releases it if it becomes idle
after only reading (see `litefs_fastapi.transaction`). Under our middleware, GET, HEAD and OPTIONS
requests begin without the lock until their route has written. With
`isolation_level="READ COMMITTED"`, a transaction takes the lock at its first write. At either
isolation level, you can also choose the mode explicitly:

    with engine.connect().execution_options(litefs_begin="DEFERRED") as connection: …

With `isolation_level="AUTOCOMMIT"` there are no transactions. With `engine: litefs`, transactions on a
replica begin DEFERRED and read-only: a write fails at the statement with `NotPrimaryError`.

The cluster's errors are those of `litefs_fastapi.errors`, which are also `sqlalchemy.exc.OperationalError`.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from litefs_py import LitefsError, Mount, NodeDown, UnsafeMigration
from litefs_py.framework import writes
from litefs_py.framework.sql import (
    GroupConnection,
    ReopenReason,
    TempObjects,
    catch_up,
    dropped_table,
    first_word,
    into_wal,
    only_reads,
    reason_to_reopen,
    retain_if_inherited,
)
from sqlalchemy import URL, Engine, event, exc
from sqlalchemy import create_engine as plain_engine
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.ext.asyncio import create_async_engine as plain_async_engine

from litefs_fastapi import mode
from litefs_fastapi.errors import of_sqlalchemy
from litefs_fastapi.options import EngineOptions
from litefs_fastapi.read_committed import IsolationLevels, ReadCommittedTransaction
from litefs_fastapi.transaction import MODES, Transaction, is_in_transaction, plain_connection

if TYPE_CHECKING:
    from typing_extensions import Unpack


def create_engine(
    mount: Mount,
    name: str,
    *,
    busy_timeout: float = 5.0,
    synchronous: str = "NORMAL",
    query_only: bool = True,
    **options: Unpack[EngineOptions],
) -> Engine:
    """Creates an engine for a database on the mount."""
    name = mount.name_of(name)
    arguments = {"timeout": busy_timeout, **options.pop("connect_args", {})}
    url = URL.create("sqlite", database=str(mount.file(name)))
    engine = plain_engine(url, connect_args=arguments, **options)
    return instrument(engine, mount, name, synchronous, query_only)


def create_async_engine(
    mount: Mount,
    name: str,
    *,
    busy_timeout: float = 5.0,
    synchronous: str = "NORMAL",
    query_only: bool = True,
    **options: Unpack[EngineOptions],
) -> AsyncEngine:
    """Creates an asynchronous engine. It needs the extra `litefs-fastapi[aiosqlite]`."""
    name = mount.name_of(name)
    arguments = {"timeout": busy_timeout, **options.pop("connect_args", {})}
    url = URL.create("sqlite+aiosqlite", database=str(mount.file(name)))
    engine = plain_async_engine(url, connect_args=arguments, **options)
    instrument(engine.sync_engine, mount, name, synchronous, query_only)
    return engine


def instrument(
    engine: Engine, mount: Mount, name: str, synchronous: str = "NORMAL", query_only: bool = True
) -> Engine:
    """Adds the behaviour of `create_engine` to your own engine, before its first connection.

    For an async one, pass `engine.sync_engine`.
    """
    hooks = _Hooks(engine, mount, mount.name_of(name), synchronous, query_only)
    event.listen(engine, "do_connect", hooks.before_connect)
    event.listen(engine, "connect", hooks.connect)
    event.listen(engine, "checkout", hooks.checkout)
    event.listen(engine, "reset", hooks.reset)
    event.listen(engine, "begin", hooks.begin)
    event.listen(engine, "do_execute", hooks.execute)
    event.listen(engine, "do_execute_no_params", hooks.execute_plain)
    event.listen(engine, "do_executemany", hooks.execute_many)
    event.listen(engine, "before_cursor_execute", hooks.before_execute)
    event.listen(engine, "after_cursor_execute", hooks.after_execute)
    event.listen(engine, "commit", hooks.before_commit)
    event.listen(engine, "rollback", hooks.end)
    event.listen(engine, "handle_error", hooks.failed, retval=True)
    return engine


class _Hooks:
    """The event handlers of one engine.

    They keep the state of a connection in its `info` dictionary:

    | Key | Set by | Meaning |
    |---|---|---|
    | litefs | `before_connect` | The device and the process id with which it was opened. |
    | litefs_temp_objects | `before_connect` | Whether it has TEMP objects, which reopening loses. |
    | litefs_replica | `_follow_role` | Whether it was made read-only for a LiteFS replica. |
    | litefs_transaction | `begin` | The object that begins SQLite's transaction, or None. |
    | litefs_commits | `begin` | Tells the middleware whether the request may have committed. |
    | litefs_began | each statement | Its start time, for `_explain`. |
    | litefs_committing | each statement | Whether it commits, for `_explain`. |

    The *device* is the mount's `st_dev`. A restarted daemon mounts anew, so it has another one.

    `litefs_commits` counts a commit in advance, in its method `before`. Its `failed` takes that
    back if the error proves that nothing was committed. Its `settle` says that the last statement
    is over, so that no later error takes that statement's count back.

    In the pool's events (`connect`, `checkout` and `reset`), `connection` is the DB-API connection.
    In all others it is SQLAlchemy's, and `raw` is the DB-API connection.
    """

    def __init__(
        self, engine: Engine, mount: Mount, name: str, synchronous: str, query_only: bool
    ) -> None:
        self.mount = mount
        self.name = name
        self.synchronous = synchronous
        self.query_only = query_only
        # The device at the last successful connection, by which `connect` notices a restart, and at
        # the last attempt, which `_explain` needs if that attempt fails.
        self.device = self.newest_device = 0
        self.levels = IsolationLevels(engine)
        self.hides_parameters = engine.hide_parameters

    def before_connect(self, dialect: Any, record: Any, arguments: Any, options: Any) -> None:
        device = self.newest_device = self.mount.before_connecting()
        self.mount.require_database(self.name)
        self.mount.make_directory(self.name)
        if dialect.driver in ("pysqlite", "aiosqlite"):
            options.setdefault("factory", GroupConnection)
        record.info["litefs"] = (device, os.getpid())
        record.info["litefs_temp_objects"] = TempObjects()

    def connect(self, connection: Any, record: Any) -> None:
        cursor = connection.cursor()
        # With `autocommit=False`, the driver keeps a transaction open at all times, and these pragmas fail in one.
        was_open = is_in_transaction(connection)
        if was_open:
            cursor.execute("COMMIT")
        # Switching to WAL mode is a write.
        if not self.mount.is_replica():
            into_wal(cursor.execute)
        cursor.execute(f"PRAGMA synchronous = {self.synchronous}")
        if was_open:
            cursor.execute("BEGIN")
        cursor.close()
        device = record.info["litefs"][0]
        previous_device, self.device = self.device, device
        # A restarted daemon may show older data at first. If so, wait briefly until it is current.
        catch_up(self.mount, previous_device, device)

    def checkout(self, connection: Any, record: Any, proxy: Any) -> None:
        """Discards a pooled connection after a fork, a restart of the daemon, or a promotion.

        If it may still have TEMP objects, `require_none` raises `NodeDown` instead, because a new
        connection would silently lack them.
        """
        device, process = record.info.get("litefs", (0, os.getpid()))
        # After any error of this handler, the pool discards the connection.
        temp_objects = _temp_objects(record.info)
        # A forked child must neither use nor close its parent's connection.
        if retain_if_inherited(connection, process):
            record.dbapi_connection = proxy.dbapi_connection = None
            temp_objects.require_none()
            raise exc.DisconnectionError("the connection was opened by the parent process")
        reason = reason_to_reopen(self.mount, device, bool(record.info.get("litefs_replica")))
        if reason is not None:
            temp_objects.recount(connection)
            temp_objects.require_none()
        if reason is ReopenReason.RESTARTED:
            raise exc.InvalidatePoolError(reason.value)
        if reason is ReopenReason.PROMOTED:
            record.info["litefs_replica"] = False
            raise exc.DisconnectionError(reason.value)

    def begin(self, connection: Any) -> None:
        """Chooses how the transaction begins. Unless the mode is explicit, BEGIN is sent later."""
        info = connection.info
        info["litefs_began"] = time.time()
        info["litefs_transaction"] = None
        info["litefs_commits"] = writes.Commits()
        raw = connection.connection.dbapi_connection
        if raw.isolation_level is None or getattr(plain_connection(raw), "autocommit", 0) is True:
            # AUTOCOMMIT: each statement is a transaction of its own.
            self._follow_role(connection)
            return
        asked = connection.get_execution_options().get("litefs_begin")
        if asked is not None and asked not in MODES:
            raise ValueError(f"litefs_begin must be one of {', '.join(MODES)}, not {asked!r}")
        is_replica = self._follow_role(connection)
        if asked:
            # `firm` keeps the write lock even while the transaction is idle.
            info["litefs_transaction"] = Transaction(raw, asked, firm=True)
            connection.exec_driver_sql(f"BEGIN {asked}")
        elif self.levels.is_read_committed(raw):
            info["litefs_transaction"] = ReadCommittedTransaction(raw)
        else:
            # On a replica the write lock is useless, and holding it stops replication.
            # `mode.only_reads` says what the middleware expects of the whole request.
            is_deferred = is_replica or mode.only_reads()
            info["litefs_transaction"] = Transaction(
                raw, "DEFERRED" if is_deferred else "IMMEDIATE"
            )

    def end(self, connection: Any) -> None:
        """Runs before a COMMIT or a ROLLBACK. The statement before that is over by now."""
        if connection.closed or connection.invalidated:
            return
        _commits(connection.info).settle()
        transaction = connection.info.get("litefs_transaction")
        if transaction is not None:
            transaction.end()

    def reset(self, connection: Any, record: Any, state: Any) -> None:
        """Runs when a connection returns to the pool, even if its transaction was never ended."""
        transaction = record.info.pop("litefs_transaction", None)
        if transaction is not None:
            transaction.end()

    def _follow_role(self, connection: Any) -> bool:
        """Makes a write on a replica fail at the statement rather than at COMMIT. Returns whether this is one."""
        if not self.query_only or not self.mount.has_one_writer():
            return False
        info = connection.info
        replica = self.mount.is_replica()
        before = info.get("litefs_replica", False)
        if replica != before:
            connection.exec_driver_sql(f"PRAGMA query_only = {'ON' if replica else 'OFF'}")
            info["litefs_replica"] = replica
        return replica

    def execute(self, cursor: Any, statement: str, parameters: Any, context: Any) -> bool:
        return self._run(
            cursor, statement, parameters, context,
            lambda: context.dialect.do_execute(cursor, statement, parameters, context),
        )  # fmt: skip

    def execute_plain(self, cursor: Any, statement: str, context: Any) -> bool:
        return self._run(
            cursor, statement, (), context,
            lambda: context.dialect.do_execute_no_params(cursor, statement, context),
        )  # fmt: skip

    def execute_many(self, cursor: Any, statement: str, parameters: Any, context: Any) -> bool:
        return self._run(
            cursor, statement, parameters, context,
            lambda: context.dialect.do_executemany(cursor, statement, parameters, context),
        )  # fmt: skip

    def _run(
        self,
        cursor: Any,
        statement: str,
        parameters: Any,
        context: Any,
        attempt: Callable[[], object],
    ) -> bool:
        """Executes the statement. Returning true tells SQLAlchemy not to execute it again."""
        if (table := dropped_table(statement)) is not None:
            _require_no_rebuild(cursor, table)
        transaction = context.root_connection.info.get("litefs_transaction")
        if transaction is None:
            attempt()
        else:
            transaction.execute(statement, parameters, attempt)
        return True

    def before_execute(
        self,
        connection: Any,
        cursor: Any,
        statement: str,
        parameters: Any,
        context: Any,
        many: bool,
    ) -> None:
        info = connection.info
        info["litefs_began"] = time.time()
        transaction = info.get("litefs_transaction")
        if transaction is None:
            in_transaction = is_in_transaction(connection.connection.dbapi_connection)
        else:
            in_transaction = transaction.includes(statement)
        info["litefs_committing"] = _commits(info).before(statement, in_transaction, many)

    def after_execute(
        self,
        connection: Any,
        cursor: Any,
        statement: str,
        parameters: Any,
        context: Any,
        many: bool,
    ) -> None:
        _commits(connection.info).settle()
        _temp_objects(connection.info).after(connection.connection.dbapi_connection, statement)
        if not only_reads(statement) and first_word(statement) != "BEGIN":
            writes.wrote(self.name)

    def before_commit(self, connection: Any) -> None:
        self.end(connection)
        connection.info["litefs_began"] = time.time()
        connection.info["litefs_committing"] = True
        _commits(connection.info).before("COMMIT", in_transaction=True)

    def failed(self, context: Any) -> BaseException | None:
        """Returns the exception to raise in place of SQLAlchemy's, or None."""
        error = context.original_exception
        # `_explain` returns a more specific error, or may append the cause to this error's message.
        # `said` is kept to notice the latter.
        said = str(error)
        better = error if isinstance(error, LitefsError) else self._explain(context)
        writes.raised(better or error)
        if better is not None:
            context.is_disconnect = isinstance(better, NodeDown)
            return of_sqlalchemy(better, context.statement, context.parameters)
        if str(error) == said:
            return None
        # The cause was added to the error after SQLAlchemy had built its message.
        return exc.OperationalError(
            context.statement, context.parameters, error, self.hides_parameters
        )

    def _explain(self, context: Any) -> LitefsError | None:
        """Asks the node for the cause of SQLite's error, and returns our error for it, or None."""
        error = context.original_exception
        if not isinstance(error, sqlite3.OperationalError):
            return None
        info = context.connection.info if context.connection is not None else {}
        device = info.get("litefs", (self.newest_device, 0))[0]
        began = info.get("litefs_began", time.time())
        committing = bool(info.get("litefs_committing"))
        replica = bool(info.get("litefs_replica"))
        better = self.mount.explain(error, self.name, device, began, committing, replica)
        # Fetching the rows of an earlier query can fail after a COMMIT has succeeded.
        is_fetch = context.statement is None and context.execution_context is not None
        if not is_fetch:
            _commits(info).failed(better or error)
        return better


def _commits(info: dict[str, Any]) -> writes.Commits:
    return info.get("litefs_commits") or writes.Commits()


def _temp_objects(info: dict[str, Any]) -> TempObjects:
    return info.get("litefs_temp_objects") or TempObjects()


def _require_no_rebuild(cursor: Any, table: str) -> None:
    """Refuses a DROP TABLE of Alembic's batch mode that would delete rows of other tables.

    Batch mode recreates a table and drops the old one. If the application has turned foreign keys on, SQLite first
    deletes its rows, and the rows that refer to them (https://www.sqlite.org/foreignkeys.html#fk_schemacommands).
    """
    cursor.execute(
        "SELECT other.name FROM sqlite_master AS other, pragma_foreign_key_list(other.name) AS key, pragma_foreign_keys"
        " WHERE foreign_keys AND other.type = 'table' AND lower(key.\"table\") = lower(?) AND lower(other.name) <> lower(?)"
        " AND EXISTS (SELECT 1 FROM sqlite_master WHERE lower(name) = lower('_alembic_tmp_' || ?))",
        (table, table, table),
    )
    found = cursor.fetchone()
    if found is not None:
        raise UnsafeMigration(
            f"DROP TABLE {table} was refused, because {found[0]} refers to it, and SQLite would delete those rows too. "
            f"Nothing is lost. Alembic's batch mode needs `PRAGMA foreign_keys = OFF` on the connection before its "
            f"transaction begins: docs/applications/sqlalchemy.md has an env.py"
        )
