"""A `sqlite3` connection whose commits may share a sync with those of other connections.

The *native library* is this project's SQLite extension (`src/native/connections.c`). With it, such
a connection builds on commits that no quorum has yet, while it holds the write lock. The library
makes COMMIT and ROLLBACK wait for those. This module makes queries and errors wait too, so that the
program sees no row that could still be lost.

`_tell` sends `PRAGMA litefs_group_commit`, which does nothing without the library. Its values are:

- `on` joins the groups. It promises the next two pragmas, and that no database is attached.
- `wait` waits until a quorum has all commits that the connection can see.
- `wait_failed` does that too. If a failed constraint has ended the transaction, it also reports
  whether a commit that the transaction saw was refused.
- `off` leaves the groups.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from litefs_py.domain.sqlite_codes import code_of, first_word, only_reads

T = TypeVar("T")

# The first words of the statements that return rows without having written them.
_QUERIES = {"SELECT", "VALUES", "WITH", "EXPLAIN", "PRAGMA"}
# Without these words, an INSERT returns only values that the program has given it, and their row ids and defaults.
_READS_OTHER_ROWS = re.compile(r"\b(SELECT|CONFLICT)\b", re.IGNORECASE)


class GroupCursor(sqlite3.Cursor):
    """A cursor that returns the rows of a query only when all commits that it can see are on a quorum."""

    connection: GroupConnection
    # Whether its rows can come from another connection's commit.
    _is_query = False

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        """Executes one statement."""
        word = first_word(sql) if isinstance(sql, str) else ""
        self._is_query = word in _QUERIES and only_reads(sql)
        if self._is_query:
            return self.connection.as_query(super().execute, sql, parameters)
        if word == "ATTACH":
            self.connection.leave_groups()
        self.connection.as_write(super().execute, sql, parameters)
        if self.description is not None:
            # The statement returns rows, as with RETURNING. They may show other commits' data.
            self._is_query = word != "INSERT" or _READS_OTHER_ROWS.search(sql) is not None
        return self

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> Any:
        """Executes one statement once for each set of parameters."""
        self._is_query = False
        return self.connection.as_write(super().executemany, sql, parameters)

    def executescript(self, script: str, /) -> Any:
        """Executes a script, whose rows nobody sees."""
        self._is_query = False
        if isinstance(script, str) and "attach" in script.lower():
            self.connection.leave_groups()
        return self.connection.as_write(super().executescript, script)

    def _fetch(self, fetch: Callable[..., T], *arguments: Any) -> T:
        # The connection may have taken the write lock since the query began.
        if self._is_query and self.connection.has_written:
            return self.connection.as_query(fetch, *arguments)
        return fetch(*arguments)

    def fetchone(self) -> Any:
        """Returns the next row, or None."""
        return self._fetch(super().fetchone)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Returns at most `size` rows."""
        return self._fetch(super().fetchmany, self.arraysize if size is None else size)

    def fetchall(self) -> list[Any]:
        """Returns the remaining rows."""
        return self._fetch(super().fetchall)

    def __next__(self) -> Any:
        return self._fetch(super().__next__)


class GroupConnection(sqlite3.Connection):
    """A connection that joins groups of commits, until it is used in a way that it cannot follow."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # Whether it may have taken the write lock since it last waited for the group.
        self.has_written = False
        self._is_member = True
        self._tell("on")

    def _tell(self, word: str) -> None:
        if self._is_member:
            sqlite3.Cursor(self).execute(f"PRAGMA litefs_group_commit = {word}")

    def _wait_for_group(self) -> None:
        if self.has_written:
            self._tell("wait")
            self.has_written = False

    def leave_groups(self) -> None:
        """From now on, each commit waits for a quorum while it holds the write lock."""
        self._tell("off")
        self._is_member = False

    def as_query(self, read: Callable[..., T], *arguments: Any) -> T:
        """Calls `read`, which returns rows, when no commit that it can see is pending."""
        self._wait_for_group()
        result = read(*arguments)
        # A function of the query may have written.
        self._wait_for_group()
        return result

    def as_write(self, write: Callable[..., T], *arguments: Any) -> T:
        """Calls `write`, which may take the write lock. An error waits for the commits that may have caused it."""
        self.has_written = True
        try:
            return write(*arguments)
        except sqlite3.IntegrityError:
            self._tell("wait_failed")
            raise
        except (sqlite3.OperationalError, sqlite3.DataError) as error:
            # `code_of` knows only errors of locks and files. Others may depend on pending rows.
            if code_of(error) is None:
                self._tell("wait")
            raise
        finally:
            # A function or a generator of parameters may have run a query before the lock was taken.
            self.has_written = True

    def cursor(self, factory: Any = GroupCursor) -> Any:
        """Returns a cursor. One of another class would show rows without waiting."""
        cursor = super().cursor(factory)
        if not isinstance(cursor, GroupCursor):
            self.leave_groups()
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        """Executes a statement on a new cursor."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> Any:
        """Executes a statement on a new cursor, once for each set of parameters."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> Any:
        """Executes a script on a new cursor."""
        return self.cursor().executescript(script)

    def commit(self) -> None:
        """Commits the open transaction, and returns when a quorum has it."""
        self.as_write(super().commit)

    def serialize(self, *, name: str = "main") -> bytes:
        """Returns the content of the database file. Needs Python 3.11."""
        self._wait_for_group()
        return bytes(getattr(super(), "serialize")(name=name))  # noqa: B009

    def blobopen(self, *arguments: Any, **options: Any) -> Any:
        """Opens a BLOB, whose reads do not pass a cursor. Needs Python 3.11."""
        self.leave_groups()
        return getattr(super(), "blobopen")(*arguments, **options)  # noqa: B009

    def set_authorizer(self, authorizer_callback: Any) -> None:
        """Sets the callback that allows or denies each access, and that could suppress the pragma."""
        self.leave_groups()
        super().set_authorizer(authorizer_callback)

    def set_trace_callback(self, trace_callback: Any) -> None:
        """Sets a callback that receives each statement, and that should not see the pragma."""
        self.leave_groups()
        super().set_trace_callback(trace_callback)
