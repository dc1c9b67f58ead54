"""A DB-API connection (PEP 249) with settings for production.

- It uses WAL mode and a busy timeout that outlasts a failover. It runs BEGIN IMMEDIATE before the first write,
  so that a transaction never fails halfway because another one wrote first.
- After a restart of the daemon or a fork, it reopens itself as soon as no transaction is open. With TEMP objects, it
  raises `NodeDown` instead.
- With `engine: litefs`, a write on a replica fails at the statement, because `PRAGMA query_only` follows the node's
  role.
- It raises specific errors: `NodeDown`, `QuorumLost`, `CommitOutcomeUnknown` and `NotPrimaryError`.

`Connection` wraps a `sqlite3` connection, `_raw`, which it can replace. Most of its methods only
pass a call on. The work is in three private ones near the end, which `Cursor` uses too:

1. `Connection._ready` opens or reopens `_raw`, and follows the node's role.
2. `Cursor._run` works out whether a statement commits, and executes it.
3. `Connection._explained` asks the node for the cause of an error.

They also report writes and commits to the module `writes`. From those, a web middleware learns
which databases a request wrote, and whether it is safe to repeat.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from operator import methodcaller
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from litefs_py.adapters import pragmas
from litefs_py.adapters.group_commit import GroupConnection
from litefs_py.adapters.http.client import DEFAULT_ENDPOINT
from litefs_py.adapters.mount import Mount, mount_above
from litefs_py.adapters.reconnection import catch_up, reason_to_reopen, retain_if_inherited
from litefs_py.adapters.temp_objects import TempObjects
from litefs_py.domain.position import Token
from litefs_py.domain.sqlite_codes import (
    Code,
    changes_rows,
    code_of,
    first_word,
    is_read,
    may_write,
    sets_pragma,
)
from litefs_py.usecases import writes
from litefs_py.usecases.first_write import Reads
from litefs_py.usecases.transactions import run_in_transaction

T = TypeVar("T")
Parameters = Sequence[Any] | Mapping[str, Any]

# With the default settings, a failover takes less than a second. The rest leaves time for other writers.
BUSY_TIMEOUT = 5.0

_WAL_RETRY_SECONDS = 0.01


def into_wal(execute: Callable[[str], object], busy_timeout: float = BUSY_TIMEOUT) -> None:
    """Switches a database to WAL mode.

    If two connections do so at once, SQLite fails one of them with "database is locked" and ignores its busy timeout,
    because it holds a read lock that the other one waits for. This function therefore retries.
    """
    end = time.monotonic() + busy_timeout
    while True:
        try:
            execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if code_of(error) is not Code.BUSY or time.monotonic() > end:
                raise
            time.sleep(_WAL_RETRY_SECONDS)
        else:
            return


def prepare(raw: sqlite3.Connection, *, synchronous: str = "NORMAL", wal: bool = True) -> None:
    """Applies the standard pragmas to a new connection, which must not be in a transaction."""
    if wal:
        (milliseconds,) = raw.execute("PRAGMA busy_timeout").fetchone()
        into_wal(raw.execute, milliseconds / 1000)
    if synchronous.upper() not in ("OFF", "NORMAL", "FULL", "EXTRA"):
        raise ValueError(f"synchronous must be OFF, NORMAL, FULL or EXTRA, not {synchronous!r}")
    raw.execute(f"PRAGMA synchronous = {synchronous}")


def connect(
    database: str | os.PathLike[str],
    *,
    mount: Mount | None = None,
    api: str | Iterable[str] = DEFAULT_ENDPOINT,
    enabled: bool = True,
    busy_timeout: float = BUSY_TIMEOUT,
    synchronous: str = "NORMAL",
    check_same_thread: bool = True,
    query_only: bool = True,
) -> Connection:
    """Opens a database by its full path, or by its name if `mount` is given.

    Raises `SettingsError` for a path outside the mount. `enabled=False` opens plain SQLite with the same settings. With
    `query_only=False`, the node's role is not checked when a transaction begins, so a write on a LiteFS replica may
    fail only at COMMIT.
    """
    path = Path(database)
    if mount is None:
        top = mount_above(path) if enabled else path.parent
        mount = Mount(top, api, enabled=enabled)
        path = path if top == path.parent else path.absolute()
    name = mount.name_of(path) if mount.enabled else path.name
    return Connection(mount, name, busy_timeout, synchronous, check_same_thread, query_only)


class Connection:
    """The connection that `connect` returns. Like `sqlite3`, it begins a transaction before the first write.

    It has the methods and attributes of `sqlite3.Connection`. Functions, collations, callbacks and the pragmas that
    decide what a statement does are applied again whenever the connection is reopened.
    """

    # PEP 249 also exposes the exceptions as attributes of the connection.
    Warning = sqlite3.Warning
    Error = sqlite3.Error
    InterfaceError = sqlite3.InterfaceError
    DatabaseError = sqlite3.DatabaseError
    DataError = sqlite3.DataError
    OperationalError = sqlite3.OperationalError
    IntegrityError = sqlite3.IntegrityError
    InternalError = sqlite3.InternalError
    ProgrammingError = sqlite3.ProgrammingError
    NotSupportedError = sqlite3.NotSupportedError

    def __init__(
        self,
        mount: Mount,
        name: str,
        busy_timeout: float,
        synchronous: str,
        check_same_thread: bool,
        query_only: bool = True,
    ) -> None:
        self.mount = mount
        self.name = name
        self._query_only = query_only
        # Whether to track the node's role, and whether the node was a replica when the last transaction began.
        self._tracks_role = self._replica = False
        self._options = (busy_timeout, synchronous, check_same_thread)
        self._row_factory: Any = None
        self._text_factory: Any = str
        self._isolation: str | None = "IMMEDIATE"
        # The registrations to repeat after reopening. A later one with the same key replaces the earlier one.
        self._registered: dict[tuple[Any, ...], Callable[[sqlite3.Connection], object]] = {}
        self._raw: sqlite3.Connection | None = None
        # The mount's `st_dev` and the process id when `_raw` was opened. A restarted daemon mounts
        # anew, so another device number reveals a restart, and another id a fork.
        self._device = 0
        self._process = 0
        # `total_changes` when a write was last reported.
        self._changes = 0
        self._closed = False
        # The reads of a transaction that began without the write lock. If its first write has to
        # restart it, they are repeated and compared.
        self._reads: Reads | None = None
        # Counts a commit in advance (`before`), and takes that back if an error proves that nothing
        # was committed (`failed`).
        self._commits = writes.Commits()
        self._temp_objects = TempObjects()
        self._ready()

    # PEP 249

    def cursor(self) -> Cursor:
        """Returns a cursor, which stays usable when the connection is reopened."""
        return Cursor(self)

    def execute(self, statement: str, parameters: Parameters = ()) -> Cursor:
        """Executes a statement on a new cursor."""
        return self.cursor().execute(statement, parameters)

    def executemany(self, statement: str, parameters: Iterable[Parameters]) -> Cursor:
        """Executes a statement on a new cursor, once for each set of parameters."""
        return self.cursor().executemany(statement, parameters)

    def executescript(self, script: str) -> Cursor:
        """Executes a script on a new cursor. Like `sqlite3`, it commits first."""
        return self.cursor().executescript(script)

    def commit(self) -> None:
        """Commits the open transaction, if there is one."""
        self._reads = None
        if self._raw is not None:
            self._commits.before("COMMIT", self._raw.in_transaction)
            with self._explained(committing=True):
                self._raw.commit()

    def rollback(self) -> None:
        """Rolls back. It never fails: if the rollback does, the underlying connection is discarded."""
        self._reads = None
        if self._raw is None:
            return
        try:
            self._raw.rollback()
        except sqlite3.Error:
            self._drop()

    def close(self) -> None:
        """Closes the connection, which rolls back an open transaction."""
        self._closed = True
        self._drop()

    # Extensions

    def begin(self, mode: str = "IMMEDIATE") -> None:
        """Begins a transaction. IMMEDIATE takes the write lock at once, and sees the latest state.

        Use DEFERRED for reading. If such a transaction writes anyway, it waits for the lock then. It fails with
        `SerializationFailure` if another transaction has changed what it read.
        """
        if mode.upper() not in ("IMMEDIATE", "DEFERRED", "EXCLUSIVE"):
            raise ValueError(
                f"the mode of BEGIN must be IMMEDIATE, DEFERRED or EXCLUSIVE, not {mode!r}"
            )
        self._reads = None
        self.execute(f"BEGIN {mode}")
        if mode.upper() == "DEFERRED":
            self._reads = Reads(lambda sql, parameters: self._ready().execute(sql, parameters))

    def run_in_transaction(
        self,
        work: Callable[[Connection], T],
        *,
        timeout: float = 30.0,
        retry_unknown: bool = False,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> T:
        """Runs `work(connection)` in one transaction, and retries as long as that is safe."""
        return run_in_transaction(
            self, work, timeout=timeout, retry_unknown=retry_unknown, clock=clock, sleep=sleep
        )

    def token(self) -> Token:
        """Returns a token. Another node that waits for it sees what was written here."""
        return self.mount.token(self.name)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self._raw is not None and self._raw.in_transaction

    @property
    def row_factory(self) -> Any:
        """See `sqlite3.Connection.row_factory`."""
        return self._row_factory

    @row_factory.setter
    def row_factory(self, value: Any) -> None:
        self._row_factory = value
        if self._raw is not None:
            self._raw.row_factory = value

    @property
    def raw(self) -> sqlite3.Connection:
        """The current `sqlite3` connection. It is replaced after a restart of the daemon."""
        return self._ready()

    # The interface of `sqlite3.Connection`

    @property
    def text_factory(self) -> Any:
        """The function that converts TEXT values to Python objects."""
        return self._text_factory

    @text_factory.setter
    def text_factory(self, value: Any) -> None:
        self._text_factory = value
        if self._raw is not None:
            self._raw.text_factory = value

    @property
    def isolation_level(self) -> str | None:
        """The mode of implicit transactions. None means autocommit."""
        return self._isolation

    @isolation_level.setter
    def isolation_level(self, value: str | None) -> None:
        self._ready().isolation_level = value  # type: ignore[assignment]
        self._isolation = value

    @property
    def total_changes(self) -> int:
        """Rows that were changed since the connection was opened."""
        return self._ready().total_changes

    def backup(
        self,
        target: sqlite3.Connection | Connection,
        *,
        pages: int = -1,
        progress: Callable[[int, int, int], object] | None = None,
        name: str = "main",
        sleep: float = 0.25,
    ) -> None:
        """Copies the database into another connection's database. It can be used meanwhile."""
        into = target._ready() if isinstance(target, Connection) else target
        self._ready().backup(into, pages=pages, progress=progress, name=name, sleep=sleep)

    def iterdump(self) -> Iterator[str]:
        """Returns the database as SQL statements."""
        return self._ready().iterdump()

    def interrupt(self) -> None:
        """Aborts the running statement. Call it from another thread."""
        if self._raw is not None:
            self._raw.interrupt()

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """Registers an SQL function. None removes it."""
        self._register(
            ("function", name.lower(), narg),
            lambda raw: raw.create_function(name, narg, func, deterministic=deterministic),
        )

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Any) -> None:
        """Registers an aggregate function, given as a class with `step` and `finalize`."""
        self._register(
            ("function", name.lower(), n_arg),
            lambda raw: raw.create_aggregate(name, n_arg, aggregate_class),
        )

    def create_window_function(self, name: str, num_params: int, aggregate_class: Any) -> None:
        """Registers an aggregate window function. Needs Python 3.11."""
        self._register(
            ("function", name.lower(), num_params),
            lambda raw: _newer(raw, "create_window_function")(name, num_params, aggregate_class),
        )

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None) -> None:
        """Registers a collation. None removes it."""
        self._register(
            ("collation", name.lower()), lambda raw: raw.create_collation(name, callback)
        )

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Sets the callback that allows or denies each access of a statement."""
        self._register(("authorizer",), lambda raw: raw.set_authorizer(authorizer_callback))

    def set_progress_handler(self, progress_handler: Callable[[], Any] | None, n: int) -> None:
        """Sets a callback for every `n` SQLite instructions. A true result aborts the statement."""
        self._register(("progress",), lambda raw: raw.set_progress_handler(progress_handler, n))

    def set_trace_callback(self, trace_callback: Callable[[str], object] | None) -> None:
        """Sets a callback that receives each executed statement."""
        self._register(("trace",), lambda raw: raw.set_trace_callback(trace_callback))

    def enable_load_extension(self, enable: bool) -> None:
        """Allows or forbids loading extensions."""
        self._register(("extensions",), lambda raw: raw.enable_load_extension(enable))

    def load_extension(self, name: str, *, entrypoint: str | None = None) -> None:
        """Loads an extension. `entrypoint` needs Python 3.12."""
        more = {} if entrypoint is None else {"entrypoint": entrypoint}
        self._register(("extension", name), lambda raw: _newer(raw, "load_extension")(name, **more))

    def getlimit(self, category: int) -> int:
        """Returns one of SQLite's limits. Needs Python 3.11."""
        return int(_newer(self._ready(), "getlimit")(category))

    def setlimit(self, category: int, limit: int) -> int:
        """Sets a limit and returns its previous value. Needs Python 3.11."""
        before = self.getlimit(category)
        self._register(("limit", category), lambda raw: _newer(raw, "setlimit")(category, limit))
        return before

    def getconfig(self, op: int) -> bool:
        """Returns a boolean option of the connection. Needs Python 3.12."""
        return bool(_newer(self._ready(), "getconfig")(op))

    def setconfig(self, op: int, enable: bool = True) -> None:
        """Sets a boolean option of the connection. Needs Python 3.12."""
        self._register(("config", op), lambda raw: _newer(raw, "setconfig")(op, enable))

    def blobopen(
        self, table: str, column: str, row: int, /, *, readonly: bool = False, name: str = "main"
    ) -> Any:
        """Opens a BLOB for incremental I/O. Needs Python 3.11."""
        open_blob = _newer(self._ready("BEGIN" if not readonly else "SELECT"), "blobopen")
        if not readonly:
            # Writing to a BLOB counts like an UPDATE.
            self._commits.before("UPDATE", self.in_transaction)
        return open_blob(table, column, row, readonly=readonly, name=name)

    def serialize(self, *, name: str = "main") -> bytes:
        """Returns the content of the database file. Needs Python 3.11."""
        return bytes(_newer(self._ready("SELECT"), "serialize")(name=name))

    def _register(self, place: tuple[Any, ...], do: Callable[[sqlite3.Connection], object]) -> None:
        """Calls `do` now, and again whenever the connection is reopened."""
        do(self._ready("SELECT"))
        self._registered.pop(place, None)
        self._registered[place] = do

    def _keep_pragmas(self, raw: sqlite3.Connection, sql: str) -> None:
        """Keeps the values of the pragmas that the SQL may have set, for the next reopening."""
        for name, value in pragmas.values_after(raw, sql).items():
            self._registered["pragma", name] = methodcaller("execute", f"PRAGMA {name} = {value}")

    def __enter__(self) -> Connection:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Commits, or rolls back after an error. Like `sqlite3`, it does not close the connection."""
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise

    # Internals

    def _ready(self, statement: str = "BEGIN") -> sqlite3.Connection:
        """Returns the underlying connection, after opening or reopening it if necessary.

        `statement` only says whether a write may follow. So callers without SQL pass "BEGIN" for
        yes, and "SELECT" for no. The cases are:

        1. After a fork, the parent's connection is left open, and the child opens its own.
        2. After a restart of the daemon, the connection is reopened.
        3. After a LiteFS replica was promoted, it is reopened before a write, because LiteFS may
           have opened the file read-only. That is also what turns `query_only` off.
        4. After the primary was demoted, `query_only` is turned on before a write.

        Cases 2 to 4 apply only between transactions.
        """
        if self._closed:
            raise sqlite3.ProgrammingError("Cannot operate on a closed database.")
        if self._raw is not None and retain_if_inherited(self._raw, self._process):
            self._raw = None
        if self._raw is not None and not self._raw.in_transaction:
            role_matters = self._tracks_role and may_write(statement)
            if reason_to_reopen(self.mount, self._device, role_matters and self._replica):
                self._temp_objects.recount(self._raw)
                self._drop()
            elif role_matters and not self._replica and self.mount.is_replica():
                # On a replica, a write should fail at the statement rather than at COMMIT.
                self._raw.execute("PRAGMA query_only = ON")
                self._replica = True
        if self._raw is None:
            # This raises `NodeDown` if the old connection had TEMP objects.
            self._temp_objects.require_none()
            previous_device = self._device
            self._raw = self._open()
            # A restarted daemon may show older data at first, so wait briefly until it is current.
            catch_up(self.mount, previous_device, self._device)
        return self._raw

    def _open(self) -> sqlite3.Connection:
        busy_timeout, synchronous, check_same_thread = self._options
        device = self.mount.before_connecting()
        self.mount.require_database(self.name)
        self.mount.make_directory(self.name)
        began = time.time()
        raw = None
        self._tracks_role = self._query_only and self.mount.has_one_writer()
        self._replica = self._tracks_role and self.mount.is_replica()
        try:
            raw = sqlite3.connect(
                self.mount.file(self.name),
                timeout=busy_timeout,
                isolation_level="IMMEDIATE",
                check_same_thread=check_same_thread,
                factory=GroupConnection,
            )
            # Switching to WAL mode is a write.
            prepare(raw, synchronous=synchronous, wal=not self.mount.is_replica())
            for do in self._registered.values():
                do(raw)
            if self._replica:
                raw.execute("PRAGMA query_only = ON")
        except sqlite3.Error as error:
            if raw is not None:
                raw.close()
            better = self.mount.explain(error, self.name, device, began, False, self._replica)
            if better is None:
                raise
            raise better from error
        raw.row_factory = self._row_factory
        raw.text_factory = self._text_factory
        raw.isolation_level = self._isolation  # type: ignore[assignment]
        self._device = device
        self._process = os.getpid()
        self._changes = raw.total_changes
        return raw

    def _drop(self) -> None:
        raw, self._raw = self._raw, None
        if raw is not None and self._process == os.getpid():
            with suppress(sqlite3.Error):
                raw.close()

    @contextmanager
    def _explained(self, committing: bool) -> Iterator[None]:
        """Surrounds a statement or a commit, and reports its error or its changes to `writes`.

        An error is replaced with a more specific one if the node knows the cause. After an I/O
        error outside a transaction, the connection is dropped, so the next statement reopens it.
        """
        began = time.time()
        try:
            yield
        except sqlite3.Error as error:
            better = self.mount.explain(
                error, self.name, self._device, began, committing, self._replica
            )
            self._commits.failed(better or error)
            writes.raised(better or error)
            if code_of(error) in (Code.IOERR, Code.CANTOPEN) and not self.in_transaction:
                self._drop()
            if better is None:
                raise
            raise better from error
        if self._raw is not None and self._raw.total_changes != self._changes:
            self._changes = self._raw.total_changes
            writes.wrote(self.name)


class Cursor:
    """A cursor (PEP 249)."""

    arraysize = 1

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._raw: sqlite3.Cursor | None = None

    def execute(self, statement: str, parameters: Parameters = ()) -> Cursor:
        """Executes one statement."""
        return self._run(
            statement, lambda cursor: cursor.execute(statement, parameters), parameters
        )

    def executemany(self, statement: str, parameters: Iterable[Parameters]) -> Cursor:
        """Executes one statement once for each set of parameters."""
        # A retry needs the parameters again.
        rows = parameters if self.connection._reads is None else list(parameters)
        return self._run(statement, lambda cursor: cursor.executemany(statement, rows), many=True)

    def executescript(self, script: str) -> Cursor:
        """Executes a script. Like `sqlite3`, it commits first."""
        # A script that fails may have committed its earlier statements.
        writes.committed()

        def work(cursor: sqlite3.Cursor) -> None:
            try:
                cursor.executescript(script)
            finally:
                self.connection._temp_objects.after(cursor.connection, script, is_script=True)
                self.connection._keep_pragmas(cursor.connection, script)

        # "COMMIT" is not executed. It only makes `_run` treat the script as a commit.
        return self._run("COMMIT", work)

    def _run(
        self,
        statement: str,
        work: Callable[[sqlite3.Cursor], object],
        parameters: Parameters = (),
        many: bool = False,
    ) -> Cursor:
        """Calls `work`, which executes `statement`, and records what it has done."""
        raw = self.connection._ready(statement)
        self._raw = raw.cursor()
        # Whether the statement runs in autocommit mode, as a transaction of its own.
        alone = raw.isolation_level is None and not raw.in_transaction
        # Whether it may commit. An I/O error may then mean that the outcome is unknown.
        committing = _commits(statement, raw.in_transaction) or (alone and not is_read(statement))
        # Whether it runs in a transaction, including one that `sqlite3` is about to begin for it.
        in_transaction = raw.in_transaction or (not alone and changes_rows(statement))
        # The connection's `_commits`, unlike the function, has seen the earlier statements. So it
        # also knows that releasing the outermost savepoint commits.
        committing |= self.connection._commits.before(statement, in_transaction, many)
        with self.connection._explained(committing):
            reads = self.connection._reads
            cursor = self._raw
            if reads is not None and raw.in_transaction:
                reads.run(statement, parameters, lambda: work(cursor))
            else:
                work(cursor)
        # With RETURNING, `_explained` has seen no change yet, so the statement's text decides.
        if changes_rows(statement):
            writes.wrote(self.connection.name)
        elif sets_pragma(statement):
            self.connection._keep_pragmas(raw, statement)
        else:
            self.connection._temp_objects.after(raw, statement)
        return self

    def fetchone(self) -> Any:
        """Returns the next row, or None."""
        return self._raw.fetchone() if self._raw else None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Returns at most `size` rows."""
        return self._raw.fetchmany(size or self.arraysize) if self._raw else []

    def fetchall(self) -> list[Any]:
        """Returns the remaining rows."""
        return self._raw.fetchall() if self._raw else []

    def __iter__(self) -> Iterator[Any]:
        return iter(self._raw or ())

    @property
    def description(self) -> Any:
        """The columns of the last query."""
        return self._raw.description if self._raw else None

    @property
    def rowcount(self) -> int:
        """The number of changed rows, or -1 for other statements."""
        return self._raw.rowcount if self._raw else -1

    @property
    def lastrowid(self) -> int | None:
        """The rowid of the last inserted row."""
        return self._raw.lastrowid if self._raw else None

    def setinputsizes(self, sizes: Any) -> None:
        """Does nothing, as PEP 249 allows."""

    def setoutputsize(self, size: int, column: int | None = None) -> None:
        """Does nothing, as PEP 249 allows."""

    def close(self) -> None:
        """Discards the remaining rows."""
        if self._raw is not None:
            self._raw.close()
            self._raw = None


def _newer(raw: sqlite3.Connection, method: str) -> Callable[..., Any]:
    """Returns a method that only newer Python versions have. Older ones raise `AttributeError`."""
    found: Callable[..., Any] = getattr(raw, method)
    return found


def _commits(statement: str, in_transaction: bool) -> bool:
    """Returns whether the statement commits, either explicitly or in autocommit mode."""
    if in_transaction:
        return first_word(statement) in ("COMMIT", "END")
    # `sqlite3` begins a transaction before a statement that changes rows.
    return not changes_rows(statement) and not is_read(statement)
