"""Tracks which databases a request wrote. Database backends report writes, and the middleware sets the cookie.

A context variable holds a set that all threads and tasks of the request share, so the request's own task sees what a
worker thread adds.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_written: ContextVar[set[str] | None] = ContextVar("litefs_py_written", default=None)


@contextmanager
def watching() -> Iterator[set[str]]:
    """Yields a set that collects the names of the databases written inside the block."""
    names: set[str] = set()
    before = _written.set(names)
    try:
        yield names
    finally:
        _written.reset(before)


def begin() -> set[str]:
    """Like `watching`, but for the rest of the current context."""
    names: set[str] = set()
    _written.set(names)
    return names


def wrote(database: str) -> None:
    """Reports a write. If it is rolled back later, the only cost is an unnecessary wait."""
    names = _written.get()
    if names is not None:
        names.add(database)
