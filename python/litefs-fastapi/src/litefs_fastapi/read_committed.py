"""The isolation level READ COMMITTED, which SQLAlchemy's dialect for SQLite lacks.

As with Python's driver, SQLite's transaction begins at the first statement that writes rows. Each read before it sees
the newest commit on this node, and takes no lock. A change of the schema before it commits by itself.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any

from litefs_py.framework.sql import ends_transaction, first_word, only_reads, writes_rows
from sqlalchemy import Engine, event

from litefs_fastapi.transaction import is_in_transaction

LEVEL = "READ COMMITTED"


class IsolationLevels:
    """Adds the level to an engine's dialect, so that SQLAlchemy sets and resets it like any other."""

    def __init__(self, engine: Engine) -> None:
        dialect: Any = engine.dialect
        self._dialect_values = dialect.get_isolation_level_values
        self._dialect_get = dialect.get_isolation_level
        self._dialect_set = dialect.set_isolation_level
        dialect.get_isolation_level_values = self._values
        dialect.get_isolation_level = self._get
        dialect.set_isolation_level = self._set
        # The IDs of the connections at this level, because `sqlite3` allows neither attributes nor weak references.
        self._connection_ids: set[int] = set()
        # A new connection may have the ID of one that is gone. The dialect's own listener sets the level after this one.
        event.listen(engine, "connect", self._forget, insert=True)
        event.listen(engine, "close", self._forget)

    def is_read_committed(self, connection: Any) -> bool:
        """Returns whether a DB-API connection is at this level."""
        return id(connection) in self._connection_ids

    def _forget(self, connection: Any, record: Any = None) -> None:
        self._connection_ids.discard(id(connection))

    def _values(self, connection: Any) -> list[str]:
        return [*self._dialect_values(connection), LEVEL]

    def _get(self, connection: Any) -> str:
        return LEVEL if self.is_read_committed(connection) else str(self._dialect_get(connection))

    def _set(self, connection: Any, level: str) -> None:
        self._dialect_set(connection, "SERIALIZABLE" if level == LEVEL else level)
        if level == LEVEL:
            self._connection_ids.add(id(connection))
        else:
            self._forget(connection)


class ReadCommittedTransaction:
    """The transaction of one connection at this level."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        # The names of the savepoints before the first write. SQLite gets them only then, because a savepoint would
        # begin a transaction, and releasing it would commit.
        self._savepoints: list[str] = []

    def includes(self, statement: str) -> bool:
        """Returns whether the statement is part of the transaction, rather than one of its own."""
        if is_in_transaction(self._connection):
            return True
        return self._needs_lock(statement) or first_word(statement) == "SAVEPOINT"

    def execute(self, statement: str, parameters: Any, attempt: Callable[[], object]) -> None:
        """Executes the statement by calling `attempt`."""
        if not is_in_transaction(self._connection):
            if self._needs_lock(statement):
                self._begin()
            elif self._postpone(statement):
                return
        attempt()

    def end(self) -> None:
        """COMMIT or ROLLBACK follows."""
        self._savepoints.clear()

    def _needs_lock(self, statement: str) -> bool:
        if self._savepoints:
            return not only_reads(statement) or ends_transaction(statement)
        return writes_rows(statement)

    def _postpone(self, statement: str) -> bool:
        """Applies SAVEPOINT, RELEASE or ROLLBACK TO to the list of savepoints. Returns false for anything else."""
        word = first_word(statement)
        if word not in ("SAVEPOINT", "RELEASE", "ROLLBACK"):
            return False
        name = statement.replace(";", " ").split()[-1].lower()
        if word == "SAVEPOINT":
            self._savepoints.append(name)
            return True
        if name not in self._savepoints:
            return False
        while self._savepoints.pop() != name:
            pass
        if word == "ROLLBACK":
            self._savepoints.append(name)
        return True

    def _begin(self) -> None:
        cursor = self._connection.cursor()
        try:
            cursor.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            # With asyncio, a concurrent statement on this connection may have begun the transaction.
            if not is_in_transaction(self._connection):
                raise
        while self._savepoints:
            cursor.execute(f"SAVEPOINT {self._savepoints.pop(0)}")
        cursor.close()
