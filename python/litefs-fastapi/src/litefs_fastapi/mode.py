"""Marks the current request as read-only, so that its transactions take no write lock."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from litefs_py.framework.writes import Written

_reads: ContextVar[Callable[[], bool]] = ContextVar("litefs_fastapi_reads", default=lambda: False)


def only_reads() -> bool:
    """Returns whether a transaction that begins now is expected only to read."""
    return _reads.get()()


@contextmanager
def reading(yes: bool = True) -> Iterator[None]:
    """Transactions that begin inside this block are DEFERRED."""
    with _reading_while(lambda: yes):
        yield


@contextmanager
def reading_until_written(written: Written, yes: bool = True) -> Iterator[None]:
    """Like `reading`, until the block has written. A request cannot be run again after that, so it must not lose a race."""
    with _reading_while(lambda: yes and not written and not written.committed):
        yield


@contextmanager
def _reading_while(condition: Callable[[], bool]) -> Iterator[None]:
    before = _reads.set(condition)
    try:
        yield
    finally:
        _reads.reset(before)
