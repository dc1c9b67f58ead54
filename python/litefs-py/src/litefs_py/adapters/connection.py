"""A DB-API connection (PEP 249) with what production needs.

- WAL; a busy timeout above the time of a failover; foreign keys; BEGIN IMMEDIATE before the first write, so that
  a transaction never finds out in its middle that another one was first.
- Opened anew when the daemon was restarted, or the process forked, as soon as no transaction is under way.
- Where only the primary writes (`engine: litefs`), a write on a replica fails at the statement: `PRAGMA query_only`
  follows the node's role.
- Errors that say what happened: `NodeDown`, `QuorumLost`, `CommitOutcomeUnknown`, `NotPrimaryError`.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from litefs_py.adapters.http.client import DEFAULT_ENDPOINT
from litefs_py.adapters.mount import Mount, mount_above
from litefs_py.domain.errors import LitefsError
from litefs_py.domain.position import Token
from litefs_py.domain.sqlite_codes import (
    Code,
    changes_rows,
    code_of,
    first_word,
    is_read,
    may_write,
)
from litefs_py.usecases import writes
from litefs_py.usecases.first_write import Reads
from litefs_py.usecases.transactions import run_in_transaction

T = TypeVar("T")
Parameters = Sequence[Any] | Mapping[str, Any]

# A failover takes less than a second by the defaults; this leaves room for other writers.
BUSY_TIMEOUT = 5.0

# How long a connection that is opened anew waits, to show what it had shown before.
_CATCH_UP = 2.0

# Seconds until a change to WAL is tried again.
_WAL_AGAIN = 0.01

# Connections that a parent opened. To close one in a child could remove files that the parent uses, so they are
# kept until the child ends.
_inherited: list[sqlite3.Connection] = []


def into_wal(execute: Callable[[str], object], busy_timeout: float = BUSY_TIMEOUT) -> None:
    """Changes a database to WAL, if it is not.

    Where two connections do so at once SQLite tells one of them that the database is locked, without waiting as
    long as it was told: that one had begun to read, and the other waits for it.
    """
    end = time.monotonic() + busy_timeout
    while True:
        try:
            execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if code_of(error) is not Code.BUSY or time.monotonic() > end:
                raise
            time.sleep(_WAL_AGAIN)
        else:
            return


def prepare(raw: sqlite3.Connection, *, synchronous: str = "NORMAL", wal: bool = True) -> None:
    """The settings of a new connection, in autocommit mode."""
    if wal:
        (milliseconds,) = raw.execute("PRAGMA busy_timeout").fetchone()
        into_wal(raw.execute, milliseconds / 1000)
    if synchronous.upper() not in ("OFF", "NORMAL", "FULL", "EXTRA"):
        raise ValueError(f"synchronous: there is no {synchronous!r}")
    raw.execute(f"PRAGMA synchronous = {synchronous}")
    raw.execute("PRAGMA foreign_keys = ON")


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
    """Opens a database: its whole path on the mount, or its name with `mount`. `SettingsError` for one elsewhere.

    `enabled=False`: plain SQLite in a plain folder, with the same settings. `query_only=False`: the node's role is
    not looked at when a transaction begins; with LiteFS a write on a replica then fails as late as at COMMIT.
    """
    path = Path(database)
    if mount is None:
        top = mount_above(path) if enabled else path.parent
        mount = Mount(top, api, enabled=enabled)
        path = path if top == path.parent else path.absolute()
    name = mount.name_of(path) if mount.enabled else path.name
    return Connection(mount, name, busy_timeout, synchronous, check_same_thread, query_only)


class Connection:
    """Made by `connect`. Begins a transaction before the first write, as `sqlite3` does by default.

    It has the methods and attributes of `sqlite3.Connection`. Functions, collations and the like are there again when
    the connection was opened anew.
    """

    # PEP 249 has them here too.
    Warning, Error = sqlite3.Warning, sqlite3.Error
    InterfaceError, DatabaseError = sqlite3.InterfaceError, sqlite3.DatabaseError
    DataError, OperationalError = sqlite3.DataError, sqlite3.OperationalError
    IntegrityError, InternalError = sqlite3.IntegrityError, sqlite3.InternalError
    ProgrammingError, NotSupportedError = sqlite3.ProgrammingError, sqlite3.NotSupportedError

    def __init__(
        self,
        mount: Mount,
        name: str,
        busy_timeout: float,
        synchronous: str,
        check_same_thread: bool,
        query_only: bool = True,
    ) -> None:
        self.mount, self.name = mount, name
        self._query_only = query_only
        # Whether the role matters, and whether the node was a replica when the last transaction began.
        self._follows = self._replica = False
        self._options = (busy_timeout, synchronous, check_same_thread)
        self._row_factory: Any = None
        self._text_factory: Any = str
        self._isolation: str | None = "IMMEDIATE"
        # What was registered on the connection, by what it takes the place of.
        self._registered: dict[tuple[Any, ...], Callable[[sqlite3.Connection], object]] = {}
        self._raw: sqlite3.Connection | None = None
        self._device, self._process, self._changes = 0, 0, 0
        self._closed = False
        # What the transaction has read, where it began without the write lock.
        self._reads: Reads | None = None
        self._ready()

    # PEP 249

    def cursor(self) -> Cursor:
        """A cursor, which outlives a reopening of the connection."""
        return Cursor(self)

    def execute(self, statement: str, parameters: Parameters = ()) -> Cursor:
        """A statement on a cursor of its own."""
        return self.cursor().execute(statement, parameters)

    def executemany(self, statement: str, parameters: Iterable[Parameters]) -> Cursor:
        """A statement once for each of the parameters."""
        return self.cursor().executemany(statement, parameters)

    def executescript(self, script: str) -> Cursor:
        """Several statements on a cursor of their own; commits first, as `sqlite3` does."""
        return self.cursor().executescript(script)

    def commit(self) -> None:
        """COMMIT; nothing where there is no transaction."""
        self._reads = None
        if self._raw is not None:
            with self._explained(committing=True):
                self._raw.commit()

    def rollback(self) -> None:
        """ROLLBACK. Never fails: what cannot be rolled back any more is dropped with its connection."""
        self._reads = None
        if self._raw is None:
            return
        try:
            self._raw.rollback()
        except sqlite3.Error:
            self._drop()

    def close(self) -> None:
        """Rolls back what is not committed."""
        self._closed = True
        self._drop()

    # Beyond it

    def begin(self, mode: str = "IMMEDIATE") -> None:
        """BEGIN IMMEDIATE: the write lock at once, on the latest state. DEFERRED for what only reads.

        One that writes all the same takes the lock then, and waits for it; where another transaction has changed what it
        had read, it ends with `SerializationFailure`.
        """
        if mode.upper() not in ("IMMEDIATE", "DEFERRED", "EXCLUSIVE"):
            raise ValueError(f"there is no BEGIN {mode!r}")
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
        """`work(connection)` in one transaction, repeated as long as that is safe."""
        return run_in_transaction(
            self, work, timeout=timeout, retry_unknown=retry_unknown, clock=clock, sleep=sleep
        )

    def token(self) -> Token:
        """What to wait for on another node, to see there what was written here."""
        return self.mount.token(self.name)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is under way."""
        return self._raw is not None and self._raw.in_transaction

    @property
    def row_factory(self) -> Any:
        """As that of `sqlite3`."""
        return self._row_factory

    @row_factory.setter
    def row_factory(self, value: Any) -> None:
        self._row_factory = value
        if self._raw is not None:
            self._raw.row_factory = value

    @property
    def raw(self) -> sqlite3.Connection:
        """The connection of `sqlite3` as of now; another one after a restart of the daemon."""
        return self._ready()

    # As `sqlite3.Connection` has them

    @property
    def text_factory(self) -> Any:
        """What makes Python's objects of TEXT."""
        return self._text_factory

    @text_factory.setter
    def text_factory(self, value: Any) -> None:
        self._text_factory = value
        if self._raw is not None:
            self._raw.text_factory = value

    @property
    def isolation_level(self) -> str | None:
        """How a transaction is begun before the first write; None: each statement commits by itself."""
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
        """Copies the database into another connection's, while it is used."""
        into = target._ready() if isinstance(target, Connection) else target
        self._ready().backup(into, pages=pages, progress=progress, name=name, sleep=sleep)

    def iterdump(self) -> Iterator[str]:
        """The database as SQL."""
        return self._ready().iterdump()

    def interrupt(self) -> None:
        """Ends what runs on this connection; for another thread."""
        if self._raw is not None:
            self._raw.interrupt()

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """A function for SQL; None removes it."""
        self._register(
            ("function", name.lower(), narg),
            lambda raw: raw.create_function(name, narg, func, deterministic=deterministic),
        )

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Any) -> None:
        """An aggregate for SQL: a class with `step` and `finalize`."""
        self._register(
            ("function", name.lower(), n_arg),
            lambda raw: raw.create_aggregate(name, n_arg, aggregate_class),
        )

    def create_window_function(self, name: str, num_params: int, aggregate_class: Any) -> None:
        """An aggregate that can be used as a window function; from Python 3.11."""
        self._register(
            ("function", name.lower(), num_params),
            lambda raw: _newer(raw, "create_window_function")(name, num_params, aggregate_class),
        )

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None) -> None:
        """An order of texts; None removes it."""
        self._register(
            ("collation", name.lower()), lambda raw: raw.create_collation(name, callback)
        )

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Is asked whether a statement may do what it does."""
        self._register(("authorizer",), lambda raw: raw.set_authorizer(authorizer_callback))

    def set_progress_handler(self, progress_handler: Callable[[], Any] | None, n: int) -> None:
        """Is called after each so many instructions of SQLite; what is true ends the statement."""
        self._register(("progress",), lambda raw: raw.set_progress_handler(progress_handler, n))

    def set_trace_callback(self, trace_callback: Callable[[str], object] | None) -> None:
        """Is told each statement that runs."""
        self._register(("trace",), lambda raw: raw.set_trace_callback(trace_callback))

    def enable_load_extension(self, enable: bool) -> None:
        """Whether extensions may be loaded."""
        self._register(("extensions",), lambda raw: raw.enable_load_extension(enable))

    def load_extension(self, name: str, *, entrypoint: str | None = None) -> None:
        """Loads a library; `entrypoint` from Python 3.12."""
        more = {} if entrypoint is None else {"entrypoint": entrypoint}
        self._register(("extension", name), lambda raw: _newer(raw, "load_extension")(name, **more))

    def getlimit(self, category: int) -> int:
        """One of SQLite's limits; from Python 3.11."""
        return int(_newer(self._ready(), "getlimit")(category))

    def setlimit(self, category: int, limit: int) -> int:
        """Sets it, and gives what it was; from Python 3.11."""
        before = self.getlimit(category)
        self._register(("limit", category), lambda raw: _newer(raw, "setlimit")(category, limit))
        return before

    def getconfig(self, op: int) -> bool:
        """A switch of the connection; from Python 3.12."""
        return bool(_newer(self._ready(), "getconfig")(op))

    def setconfig(self, op: int, enable: bool = True) -> None:
        """Sets it; from Python 3.12."""
        self._register(("config", op), lambda raw: _newer(raw, "setconfig")(op, enable))

    def blobopen(
        self, table: str, column: str, row: int, /, *, readonly: bool = False, name: str = "main"
    ) -> Any:
        """A BLOB to read and write in parts; from Python 3.11."""
        open_blob = _newer(self._ready("BEGIN" if not readonly else "SELECT"), "blobopen")
        return open_blob(table, column, row, readonly=readonly, name=name)

    def serialize(self, *, name: str = "main") -> bytes:
        """The database as the bytes of a file; from Python 3.11."""
        return bytes(_newer(self._ready("SELECT"), "serialize")(name=name))

    def _register(self, place: tuple[Any, ...], do: Callable[[sqlite3.Connection], object]) -> None:
        """Now, and each time that the connection is opened anew."""
        do(self._ready("SELECT"))
        self._registered.pop(place, None)
        self._registered[place] = do

    def __enter__(self) -> Connection:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Commits, or rolls back after an error; as `sqlite3`, it does not close."""
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise

    # Within

    def _ready(self, statement: str = "BEGIN") -> sqlite3.Connection:
        """The connection, opened anew where it has to be for this statement."""
        if self._closed:
            raise sqlite3.ProgrammingError("Cannot operate on a closed database.")
        if self._raw is not None and self._process != os.getpid():
            _inherited.append(self._raw)
            self._raw = None
        idle = self._raw is not None and not self._raw.in_transaction
        if idle and self.mount.enabled and self.mount.stale(self._device):
            self._drop()
        if idle and self._raw is not None and self._follows and may_write(statement):
            self._follow_role(self._raw)
        if self._raw is None:
            before = self._device
            self._raw = self._open()
            if before and before != self._device:
                self._catch_up()
        return self._raw

    def _follow_role(self, raw: sqlite3.Connection) -> None:
        """On a replica a write is to fail at the statement, and not at COMMIT."""
        replica = self.mount.is_replica()
        if replica and not self._replica:
            raw.execute("PRAGMA query_only = ON")
            self._replica = True
        elif not replica and self._replica:
            # Opened anew: a file that was opened on a replica may be open for reading alone.
            self._drop()

    def _catch_up(self) -> None:
        """A daemon that has just started may show less than it did before. Without a majority it has to do."""
        with suppress(LitefsError):
            self.mount.barrier(_CATCH_UP)

    def _open(self) -> sqlite3.Connection:
        busy_timeout, synchronous, check_same_thread = self._options
        device = self.mount.before_connecting()
        self.mount.require_database(self.name)
        began = time.time()
        raw = None
        self._follows = self._query_only and self.mount.has_one_writer()
        self._replica = self._follows and self.mount.is_replica()
        try:
            raw = sqlite3.connect(
                self.mount.file(self.name),
                timeout=busy_timeout,
                isolation_level="IMMEDIATE",
                check_same_thread=check_same_thread,
            )
            # To turn a database to WAL is a write.
            prepare(raw, synchronous=synchronous, wal=not self.mount.is_replica())
            if self._replica:
                raw.execute("PRAGMA query_only = ON")
            for do in self._registered.values():
                do(raw)
        except sqlite3.Error as error:
            if raw is not None:
                raw.close()
            better = self.mount.explain(error, self.name, device, began, False, self._replica)
            if better is None:
                raise
            raise better from error
        raw.row_factory, raw.text_factory = self._row_factory, self._text_factory
        raw.isolation_level = self._isolation  # type: ignore[assignment]
        self._device, self._process, self._changes = device, os.getpid(), raw.total_changes
        return raw

    def _drop(self) -> None:
        raw, self._raw = self._raw, None
        if raw is not None and self._process == os.getpid():
            with suppress(sqlite3.Error):
                raw.close()

    @contextmanager
    def _explained(self, committing: bool) -> Iterator[None]:
        began = time.time()
        try:
            yield
        except sqlite3.Error as error:
            better = self.mount.explain(
                error, self.name, self._device, began, committing, self._replica
            )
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
        """One statement."""
        return self._run(
            statement, lambda cursor: cursor.execute(statement, parameters), parameters
        )

    def executemany(self, statement: str, parameters: Iterable[Parameters]) -> Cursor:
        """One statement, once for each of the parameters."""
        # They may be needed a second time.
        rows = parameters if self.connection._reads is None else list(parameters)
        return self._run(statement, lambda cursor: cursor.executemany(statement, rows))

    def executescript(self, script: str) -> Cursor:
        """Several statements; commits first, as `sqlite3` does."""
        return self._run("COMMIT", lambda cursor: cursor.executescript(script))

    def _run(
        self,
        statement: str,
        work: Callable[[sqlite3.Cursor], object],
        parameters: Parameters = (),
    ) -> Cursor:
        raw = self.connection._ready(statement)
        self._raw = raw.cursor()
        alone = raw.isolation_level is None and not raw.in_transaction
        committing = _commits(statement, raw.in_transaction) or (alone and not is_read(statement))
        with self.connection._explained(committing):
            reads, cursor = self.connection._reads, self._raw
            if reads is not None and raw.in_transaction:
                reads.run(statement, parameters, lambda: work(cursor))
            else:
                work(cursor)
        if changes_rows(statement):
            writes.wrote(self.connection.name)
        return self

    def fetchone(self) -> Any:
        """The next row, or none."""
        return self._raw.fetchone() if self._raw else None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """So many rows at most."""
        return self._raw.fetchmany(size or self.arraysize) if self._raw else []

    def fetchall(self) -> list[Any]:
        """All that are left."""
        return self._raw.fetchall() if self._raw else []

    def __iter__(self) -> Iterator[Any]:
        return iter(self._raw or ())

    @property
    def description(self) -> Any:
        """The columns."""
        return self._raw.description if self._raw else None

    @property
    def rowcount(self) -> int:
        """Rows that were changed; -1 of what changes none."""
        return self._raw.rowcount if self._raw else -1

    @property
    def lastrowid(self) -> int | None:
        """The row that was inserted last."""
        return self._raw.lastrowid if self._raw else None

    def setinputsizes(self, sizes: Any) -> None:
        """Of no effect, as PEP 249 allows."""

    def setoutputsize(self, size: int, column: int | None = None) -> None:
        """Of no effect, as PEP 249 allows."""

    def close(self) -> None:
        """Its rows are dropped."""
        if self._raw is not None:
            self._raw.close()
            self._raw = None


def _newer(raw: sqlite3.Connection, method: str) -> Callable[..., Any]:
    """A method that not every Python has; AttributeError where it lacks it."""
    found: Callable[..., Any] = getattr(raw, method)
    return found


def _commits(statement: str, in_transaction: bool) -> bool:
    """Whether this statement ends with a COMMIT: said, or because there is no transaction around it."""
    if in_transaction:
        return first_word(statement) in ("COMMIT", "END")
    # A transaction is begun before what changes rows.
    return not changes_rows(statement) and not is_read(statement)
