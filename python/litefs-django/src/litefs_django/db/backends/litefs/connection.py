"""The `sqlite3` connection and cursor underneath Django's, which watch each statement.

`Cursor` passes a statement through three methods of `Connection`:

1. `before` makes the connection read-only if the node is a LiteFS replica, and notes what the
   backend needs to diagnose a failure. During `migrate`, it refuses a commit without the cluster's
   migration lock.
2. `run` executes it. In a transaction that began without the write lock, `Reads` records the
   queries. If the first write then fails as busy, `Reads` restarts the transaction with the lock,
   checks that the queries still return the same rows, and retries the write.
3. `after` tells the middleware that the database was written, and looks for TEMP objects, which a
   reopened connection would lack.

The middleware must not invite a retry of a request that may have committed. `Connection.commits`
keeps it informed, in three calls:

- `commits.before` returns whether the statement commits a write, and if so counts that at once.
- `commits.failed`, which the backend calls, takes the count back if the error proves that nothing
  was committed.
- `commits.settle` says that the statement is over, so that no later error takes its count back.

The base classes `GroupConnection` and `GroupCursor` let connections share the sync of a commit.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any

from django.db.backends.sqlite3.base import SQLiteCursorWrapper
from litefs_py.framework import writes
from litefs_py.framework.sql import (
    GroupConnection,
    GroupCursor,
    Reads,
    TempObjects,
    changes_rows,
    is_read,
    may_write,
    writes_rows,
)

from litefs_django.db.migration_lock import require_lock_if_migrating


class UnreportedCursor(SQLiteCursorWrapper, GroupCursor):
    """Django's cursor, for the statements that the connection runs itself."""


class Connection(GroupConnection):
    """A connection to a database on the mount. `device` is the mount's device number when it was opened."""

    name: str
    device: int
    process: int
    commits: writes.Commits
    temp_objects: TempObjects
    # When the last statement began, and whether it may have committed. The backend reads both when
    # it diagnoses an error.
    began = 0.0
    committing = False
    # A function that looks up the node's present role. The backend sets it only with LiteFS as the
    # engine and the setting QUERY_ONLY. `replica` is the role that `follow_role` has last applied.
    is_replica: Callable[[], bool] | None = None
    replica = False
    # The reads of a transaction that began without the write lock.
    reads: Reads | None = None
    # `total_changes` before the last statement.
    _changes = 0

    def opened(self, name: str, device: int) -> None:
        """Records the database, the mount and the process of a new connection."""
        self.name = name
        self.device = device
        self.process = os.getpid()
        self.commits = writes.Commits()
        self.temp_objects = TempObjects()

    def before(self, statement: str, many: bool = False) -> None:
        """A statement is about to run, with `many` once for each set of parameters."""
        self.commits.settle()
        # `may_write` includes a BEGIN, so the role is looked up once for each transaction.
        if self.is_replica is not None and not self.in_transaction and may_write(statement):
            self.follow_role(self.is_replica())
        # With RETURNING, the count increases only after the last row is fetched. That belongs to the previous
        # statement.
        self._changes = self.total_changes
        self.began = time.time()
        # Whether `sqlite3` begins an implicit transaction for this statement.
        begins = self.isolation_level is not None and changes_rows(statement)
        commits = self.commits.before(statement, self.in_transaction or begins, many)
        # `commits` is true only for the commit of a write. For the diagnosis, any statement outside
        # a transaction counts too, unless `is_read` knows that it commits nothing.
        self.committing = commits or (not self.in_transaction and not is_read(statement))
        if commits:
            require_lock_if_migrating()

    def follow_role(self, replica: bool) -> None:
        """Makes a write on a replica fail at the statement rather than at COMMIT."""
        if replica != self.replica:
            super().execute(f"PRAGMA query_only = {'ON' if replica else 'OFF'}")
            self.replica = replica

    def before_commit(self) -> None:
        """COMMIT is about to run."""
        self.began = time.time()
        self.committing = True
        self.reads = None

    def begin_to_read(self) -> None:
        """A transaction has begun without the write lock, so its reads are recorded from now on."""
        self.reads = Reads(lambda sql, params: self.cursor(UnreportedCursor).execute(sql, params))

    def commit(self) -> None:
        """Commits, and reports that to the middleware."""
        if self.commits.before("COMMIT", self.in_transaction) and self.in_transaction:
            require_lock_if_migrating()
        super().commit()
        self.commits.settle()

    def rollback(self) -> None:
        """Rolls back, and forgets the recorded reads."""
        self.reads = None
        super().rollback()

    def run(self, statement: str, parameters: Any, attempt: Callable[[], Any]) -> Any:
        """Executes the statement by calling `attempt`, and returns its result."""
        if self.reads is None or not self.in_transaction:
            return attempt()
        return self.reads.run(statement, parameters, attempt)

    def after(self, statement: str) -> None:
        """A statement has run. This reports its write, and looks for TEMP objects."""
        self.temp_objects.after(self, statement)
        # `writes_rows` recognises INSERT, UPDATE and DELETE by their text, before the count rises.
        if writes_rows(statement) or self.total_changes != self._changes:
            writes.wrote(self.name)


class Cursor(UnreportedCursor):
    """A cursor that reports each statement to its connection."""

    connection: Connection

    def execute(self, query: str, params: Any = None) -> Any:
        """Executes the query, and reports it to the connection."""
        self.connection.before(query)
        execute = super().execute
        result = self.connection.run(query, params, lambda: execute(query, params))
        # With RETURNING, the statement commits only when its rows are fetched.
        if self.description is None:
            self.connection.commits.settle()
        self.connection.after(query)
        return result

    def executemany(self, query: str, param_list: Any) -> Any:
        """Executes the query, and reports it to the connection."""
        self.connection.before(query, many=True)
        # If `Reads` restarts the transaction and retries this write, it needs the parameters again.
        rows = param_list if self.connection.reads is None else list(param_list)
        execute = super().executemany
        result = self.connection.run(query, rows, lambda: execute(query, rows))
        self.connection.after(query)
        return result

    def executescript(self, script: str) -> Any:
        """Executes a script, which counts as committed even if it fails halfway."""
        require_lock_if_migrating()
        writes.committed()
        try:
            return super().executescript(script)
        finally:
            self.connection.temp_objects.after(self.connection, script, is_script=True)

    def fetchone(self) -> Any:
        """Returns the next row."""
        row = super().fetchone()
        self.connection.commits.settle()
        return row

    def fetchall(self) -> Any:
        """Returns the remaining rows."""
        rows = super().fetchall()
        self.connection.commits.settle()
        return rows
