"""Handles the first write of a transaction that has only read so far.

SQLite does not wait in that case. It fails at once with "database is locked" if another transaction holds the write
lock or has committed since the first read (sqlite3BtreeBeginTrans calls the busy handler only outside a transaction).
So the transaction is restarted with the write lock, for which SQLite does wait, and its reads are repeated. If they
return the same rows, it continues. Otherwise it fails with `SerializationFailure`.
"""

from __future__ import annotations

import hashlib
import re
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, TypeVar

from litefs_py.domain.errors import SerializationFailure
from litefs_py.domain.sqlite_codes import Code, code_of, ends_transaction, only_reads

T = TypeVar("T")

# Executes a statement in the transaction, and returns its rows.
Run = Callable[[str, Any], Iterable[Any]]

# Larger reads are not repeated, because all other writers wait meanwhile.
_MAX_STATEMENTS = 100
_MAX_ROWS = 10_000

# Stands for the digest of reads that exceed these limits.
_TOO_LARGE = b""
# What makes a query's result vary, among SQLite's own functions.
_VOLATILE = re.compile(
    r"\b(random|randomblob)\s*\(|\bcurrent_(time|date|timestamp)\b|'now'"
    r"|\b(date|time|datetime|julianday|unixepoch)\s*\(\s*\)",
    re.IGNORECASE,
)

_CHANGED = "another transaction changed what this one had read, before its first write"
_OVERTAKEN = (
    "this transaction could not get the write lock at once, and its reads cannot be checked"
)
_UNREPEATABLE = f"{_OVERTAKEN}, because a query's result depends on chance or on the time"
_UNCHECKED = f"{_OVERTAKEN}, because they exceed {_MAX_STATEMENTS} statements or {_MAX_ROWS:,} rows"


class Reads:
    """Records the reads of a transaction. `run` executes a statement on its connection."""

    def __init__(self, run: Run) -> None:
        # This executes plain SQL. The method `run` is the entry point for the caller's statements.
        self._run = run
        self._statements: list[tuple[str, Any]] = []
        # This is None unless a restart has failed. The original snapshot is gone then, so this
        # keeps the digest of the reads in it, and the next write has to restart again.
        self._before: bytes | None = None

    def add(self, statement: str, parameters: Any) -> None:
        """Records a statement that ran without writing. That includes savepoints."""
        if ends_transaction(statement):
            self._statements = []
        elif len(self._statements) <= _MAX_STATEMENTS:
            # One entry beyond the limit is kept, by which `_digest` sees that it was exceeded.
            self._statements.append((statement, parameters))

    def run(self, statement: str, parameters: Any, attempt: Callable[[], T]) -> T:
        """Executes any statement by calling `attempt`, and returns its result."""
        if not only_reads(statement):
            return self.write(attempt)
        result = attempt()
        self.add(statement, parameters)
        return result

    def write(self, attempt: Callable[[], T]) -> T:
        """Executes a write by calling `attempt`, and restarts the transaction first if necessary."""
        if self._before is None:
            try:
                return attempt()
            except sqlite3.OperationalError as error:
                if code_of(error) is not Code.BUSY:
                    raise
        self._begin_again()
        return attempt()

    def _begin_again(self) -> None:
        before = self._digest() if self._before is None else self._before
        self._run("ROLLBACK", ())
        try:
            self._run("BEGIN IMMEDIATE", ())
            if reason := self._reason_to_refuse(before):
                raise SerializationFailure(
                    f"database is locked: {reason}. Nothing was written. Run it again, or begin it with the "
                    "write lock (IMMEDIATE)"
                )
        except BaseException:
            # A caller that ignores the error stays in a transaction, and its next write is checked against the original
            # reads.
            with suppress(sqlite3.Error):
                self._run("ROLLBACK", ())
            self._run("BEGIN", ())
            self._before = before
            raise
        self._before = None

    def _reason_to_refuse(self, before: bytes) -> str | None:
        """Repeats the reads under the write lock, and returns why the transaction cannot continue, or None."""
        if before == _TOO_LARGE:
            return _UNCHECKED
        now = self._digest()
        if now == before:
            return None
        is_volatile = any(_VOLATILE.search(statement) for statement, _ in self._statements)
        # Nobody can commit now, so a second result differs only if a function of the application varies.
        return _UNREPEATABLE if is_volatile or self._digest() != now else _CHANGED

    def _digest(self) -> bytes:
        if len(self._statements) > _MAX_STATEMENTS:
            return _TOO_LARGE
        digest = hashlib.sha256()
        rows = 0
        for statement, parameters in self._statements:
            digest.update(b"\0")
            for row in self._run(statement, parameters):
                plain = tuple(row) if isinstance(row, sqlite3.Row) else row
                digest.update(repr(plain).encode("utf-8", "surrogateescape"))
                rows += 1
                if rows > _MAX_ROWS:
                    return _TOO_LARGE
        return digest.digest()
