"""Marks the current request as read-only, so that its transactions take no write lock."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_reads: ContextVar[Callable[[], bool]] = ContextVar("litefs_fastapi_reads", default=lambda: False)


def only_reads() -> bool:
    """Returns whether a transaction that begins now is expected only to read."""
    return _reads.get()()


@contextmanager
def reading(yes: bool = True) -> Iterator[None]:
    """Transactions that begin inside this block are DEFERRED."""
    with reading_while(lambda: yes):
        yield


@contextmanager
def reading_while(condition: Callable[[], bool]) -> Iterator[None]:
    """Like `reading`, as long as the function returns true."""
    before = _reads.set(condition)
    try:
        yield
    finally:
        _reads.reset(before)
