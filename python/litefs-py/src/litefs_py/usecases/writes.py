"""Tracks which databases a request wrote, and whether it committed. Database backends report both.

A middleware sets the cookie from the first, and invites a retry only without the second. A context variable holds a
record that all threads and tasks of the request share, so the request's own task sees what a worker thread adds.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from litefs_py.domain.errors import SAFE_TO_REPEAT
from litefs_py.domain.sqlite_codes import Code, code_of, first_word, only_reads


class Written(set[str]):
    """The names of the databases that a block wrote, including writes that it rolled back."""

    def __init__(self) -> None:
        super().__init__()
        # One entry for each commit that is not known to have failed. Unlike a counter, a list needs no lock.
        self._commits: list[None] = []
        # The last error that a backend has reported with `raised`.
        self.last_error: BaseException | None = None
        # Whether the application has called `mark_idempotent`.
        self.is_idempotent = False

    @property
    def committed(self) -> bool:
        """Whether the block has or may have committed a write, so that running it again could store it twice."""
        return bool(self._commits)


# The records of all enclosing blocks.
_watchers: ContextVar[tuple[Written, ...]] = ContextVar("litefs_py_written", default=())


@contextmanager
def watching() -> Iterator[Written]:
    """Yields a record of the writes inside the block. Enclosing blocks see them too."""
    written = Written()
    before = _watchers.set((*_watchers.get(), written))
    try:
        yield written
    finally:
        _watchers.reset(before)


def begin() -> Written:
    """Like `watching`, but for the rest of the current context, and in place of enclosing blocks."""
    written = Written()
    _watchers.set((written,))
    return written


def wrote(database: str) -> None:
    """Reports a write. If it is rolled back later, the only cost is an unnecessary wait."""
    for written in _watchers.get():
        written.add(database)


def committed() -> None:
    """Reports an effect that must not happen twice, such as a payment or a commit to another kind of database."""
    for written in _watchers.get():
        written._commits.append(None)


def mark_idempotent() -> None:
    """Reports that it does no harm if the code of the current request runs twice."""
    for written in _watchers.get():
        written.is_idempotent = True


def raised(error: BaseException) -> None:
    """Reports a statement's error, so that a middleware sees it even if the framework turns it into an error page."""
    for written in _watchers.get():
        written.last_error = error


class Commits:
    """Reports the commits of one connection. A commit counts from its start, unless its error proves that it failed."""

    def __init__(self) -> None:
        self._has_written = self._began_with_savepoint = False
        # The records that count the running statement as a commit.
        self._counted_by: tuple[Written, ...] = ()

    def before(self, statement: str, in_transaction: bool, many: bool = False) -> bool:
        """Returns whether the statement that is about to run commits a write.

        `in_transaction` includes a transaction that the driver begins for this statement. `many` is for `executemany`,
        which commits each row separately outside a transaction.
        """
        self.settle()
        word = first_word(statement)
        if not in_transaction:
            self._has_written = False
            self._began_with_savepoint = word == "SAVEPOINT"
        self._has_written |= word != "BEGIN" and not only_reads(statement)
        # Releasing the outermost savepoint is a COMMIT (https://www.sqlite.org/lang_savepoint.html).
        ends = word in ("COMMIT", "END") or (word == "RELEASE" and self._began_with_savepoint)
        if not self._has_written or (in_transaction and not ends):
            return False
        committed()
        if not many:
            self._counted_by = _watchers.get()
        return True

    def settle(self) -> None:
        """The statement is over, so a later error says nothing about it."""
        self._counted_by = ()

    def failed(self, error: BaseException) -> None:
        """The statement failed. `error` is the result of `Mount.explain`, or else SQLite's."""
        if isinstance(error, SAFE_TO_REPEAT) or code_of(error) is Code.BUSY:
            for written in self._counted_by:
                written._commits.pop()
        self.settle()
