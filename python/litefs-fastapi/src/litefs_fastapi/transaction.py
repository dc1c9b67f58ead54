"""Decides when a transaction at the default isolation level takes the cluster's write lock, and when it releases it.

SQLAlchemy begins a transaction for every statement. Here, SQLite's transaction begins only with the first statement
that needs one, so that `PRAGMA foreign_keys = OFF` and VACUUM work before it. It takes the write lock at once, so code
that reads and then writes sees the latest state, and waits for other writers instead of failing. A transaction that
becomes idle after only reading releases the lock and keeps its snapshot. A background thread does
that: `Held` calls `Transaction.let_go`.

A later write may then find that another transaction holds the lock or has committed. In that case
`Reads` restarts the transaction with the lock, and repeats its queries. If their rows are the same,
the write goes ahead. Otherwise it fails with `SerializationFailure`. The same applies to a DEFERRED
transaction.

The flags of a `Transaction` make up these states:

| State | Flags | May the lock be released early? |
|---|---|---|
| SQLite has no transaction yet | none | There is no lock. |
| It has run only plain queries | `_begun` | Yes, after `IDLE` seconds without a statement. |
| Its mode is explicit, or a COMMIT would end something, such as a savepoint | `_firm` | No. |
| It has written | `_wrote` | No. |
| COMMIT or ROLLBACK is coming | `_over` | No. |
"""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar

from litefs_py import NodeDown
from litefs_py.framework.sql import (
    Code,
    Reads,
    belongs_outside,
    code_of,
    ends_transaction,
    first_word,
    only_reads,
)

T = TypeVar("T")

MODES = ("DEFERRED", "IMMEDIATE", "EXCLUSIVE")

# Seconds without a statement after which a transaction that has only read gives the write lock back.
IDLE = 0.05
# Releasing the lock takes less than a millisecond on a healthy node.
_RELEASE_TIMEOUT = 1.0
# The background thread ends after this many seconds without such transactions.
_LINGER = 1.0
# The first words of statements that, if they only read, leave no state that a COMMIT would undo.
_PLAIN = {"SELECT", "VALUES", "EXPLAIN", "WITH"}


class Transaction:
    """The transaction of one connection. With `firm`, it never releases the write lock early."""

    def __init__(self, connection: Any, mode: str, firm: bool = False) -> None:
        self._connection = connection
        self._mode = mode
        self._firm = firm
        # The record of the queries before the first write.
        self._reads = Reads(self._run)
        self._begun = self._wrote = self._over = False
        # The number of running statements. `_turn` is a mutex, which the background thread holds
        # while it releases the write lock. With asyncio, several statements may run at once, so
        # none of them holds `_turn` while it waits.
        self._under_way = 0
        self._turn = threading.Lock()
        # When the last statement ended.
        self.last = 0.0
        # The connection's count of changed rows when the transaction began.
        self._changes = 0

    def includes(self, statement: str) -> bool:
        """Returns whether the statement is part of the transaction, rather than one of its own."""
        return self._begun or not belongs_outside(statement)

    def execute(self, statement: str, parameters: Any, attempt: Callable[[], T]) -> T:
        """Executes the statement by calling `attempt`, and returns its result."""
        if not self._turn.acquire(timeout=_RELEASE_TIMEOUT):
            # An event loop must not wait for a daemon that hangs.
            raise NodeDown(
                "the mount does not answer, so the transaction was aborted; it had only read"
            )
        self._under_way += 1
        self._turn.release()
        try:
            return self._execute(statement, parameters, attempt)
        finally:
            self.last = time.monotonic()
            with self._turn:
                self._under_way -= 1

    def _execute(self, statement: str, parameters: Any, attempt: Callable[[], T]) -> T:
        """Begins SQLite's transaction if necessary, and runs the statement as a read or a write."""
        word = first_word(statement)
        reads = only_reads(statement)
        if not self._begun:
            if belongs_outside(statement):
                return attempt()
            if word == "BEGIN":
                result = attempt()
                self._begun = True
                return result
            self._begin(reads)
        if word not in _PLAIN:
            self._firm = True
            held.discard(self)
        if not reads:
            return self._write(attempt)
        result = attempt()
        if ends_transaction(statement):
            # The application ended the transaction with SQL, so the next statement begins a new one.
            self._begun = self._wrote = self._firm = False
            self._reads = Reads(self._run)
        elif not self._wrote:
            self._reads.add(statement, parameters)
        return result

    def _begin(self, reads: bool) -> None:
        """Sends BEGIN. `reads` says that the first statement only reads."""
        # With asyncio, another statement may arrive before BEGIN has finished. It runs after BEGIN.
        self._begun = True
        if is_in_transaction(self._connection):
            # The application has used the driver directly.
            self._firm = True
            return
        self._changes = plain_connection(self._connection).total_changes
        try:
            self._run(f"BEGIN {self._mode}", ())
        except sqlite3.OperationalError as error:
            if self._firm or not reads or code_of(error) is not Code.BUSY:
                self._begun = False
                raise
            # The lock is not to be had, so begin without it. That way reads continue while another
            # transaction writes, and without a quorum.
            self._run("BEGIN", ())
        else:
            if self._mode == "IMMEDIATE" and not self._firm:
                held.add(self)

    def _write(self, attempt: Callable[[], T]) -> T:
        if self._wrote:
            return attempt()
        # Even a failed statement counts as a write, because it may have changed rows before it
        # failed. The exception is SQLITE_BUSY, with which it has not got the lock.
        self._wrote = True
        try:
            return self._reads.write(attempt)
        except sqlite3.OperationalError as error:
            self._wrote = code_of(error) is not Code.BUSY
            raise

    def end(self) -> None:
        """COMMIT or ROLLBACK follows."""
        held.discard(self)
        self._over = True
        # If the lock is being released right now, a new BEGIN follows. Wait for it, so that it is ended too.
        if self._turn.acquire(timeout=_RELEASE_TIMEOUT):
            self._turn.release()

    def let_go(self) -> bool:
        """Releases the write lock if the transaction is idle.

        Returns false if `Held` should try again later. True means that the lock was released, or
        that it has to stay until the transaction ends.
        """
        if not self._turn.acquire(blocking=False):
            return False
        try:
            if self._over or self._wrote or self._firm:
                return True
            if self._under_way or time.monotonic() - self.last < IDLE:
                return False
            raw = plain_connection(self._connection)
            if raw.total_changes != self._changes:
                # The application has written through the driver, and that must not be committed here.
                return True
            # While a statement is reading, COMMIT releases only the write lock and keeps the snapshot
            # (btreeEndTransaction in SQLite's btree.c). This query names a table, so it reads the
            # database. It has two rows, so it is still open if `sqlite3` has fetched the first.
            reader = raw.execute("SELECT 1 UNION ALL SELECT count(*) FROM sqlite_master")
            raw.execute("COMMIT")
            raw.execute("BEGIN")
            reader.close()
        except (sqlite3.Error, ValueError):
            # The connection is bound to another thread, or closed. aiosqlite raises ValueError for the latter.
            return True
        finally:
            self._turn.release()
        return True

    def _run(self, statement: str, parameters: Any) -> Any:
        cursor = self._connection.cursor()
        cursor.execute(statement, parameters)
        return cursor


def plain_connection(connection: Any) -> sqlite3.Connection:
    """Returns the `sqlite3` connection behind SQLAlchemy's, also through aiosqlite."""
    driver = getattr(connection, "driver_connection", connection)
    plain: sqlite3.Connection = getattr(driver, "_conn", driver)
    return plain


def is_in_transaction(connection: Any) -> bool:
    """Returns whether SQLite has a transaction open on a DB-API connection of SQLAlchemy."""
    try:
        return plain_connection(connection).in_transaction
    except (sqlite3.Error, ValueError):
        # The connection is closed, which the next statement reports.
        return False


@lru_cache(maxsize=1)
def _threads_may_share() -> bool:
    """Whether SQLite was built so that two threads may use one connection, as it is by default."""
    connection = sqlite3.connect(":memory:")
    try:
        return ("THREADSAFE=1",) in connection.execute("PRAGMA compile_options").fetchall()
    finally:
        connection.close()


class Held:
    """The transactions that hold the write lock but have only read. A thread releases the lock of idle ones."""

    def __init__(self) -> None:
        self._all: set[Transaction] = set()
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        # Windows does not fork.
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=self._pause, after_in_parent=self._resume, after_in_child=self._forget
            )

    def add(self, transaction: Transaction) -> None:
        """Starts watching a transaction."""
        if _threads_may_share():
            self._all.add(transaction)
            self._resume()

    def discard(self, transaction: Transaction) -> None:
        """Stops watching a transaction that writes or has ended."""
        self._all.discard(transaction)

    def _resume(self) -> None:
        with self._lock:
            if self._all and self._thread is None:
                self._stop.clear()
                self._thread = threading.Thread(target=self._watch, name="litefs-idle", daemon=True)
                self._thread.start()

    def _pause(self) -> None:
        """Stops the thread before a fork, because the child would inherit its locks but not the thread."""
        self._stop.set()
        thread = self._thread
        if thread is not None:
            # It may wait for a daemon that hangs.
            thread.join(1.0)

    def _forget(self) -> None:
        """Resets the state in a forked child, because the transactions belong to the parent."""
        self._all.clear()
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread = None

    def _watch(self) -> None:
        last = time.monotonic()
        while not self._stop.wait(IDLE):
            for transaction in list(self._all):
                last = time.monotonic()
                if transaction.let_go():
                    self._all.discard(transaction)
            if time.monotonic() - last > _LINGER:
                break
        with self._lock:
            self._thread = None
        # A transaction may have been added just before the thread ended.
        if not self._stop.is_set():
            self._resume()


held = Held()
