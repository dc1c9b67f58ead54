"""Chooses how transactions begin. The default, IMMEDIATE, takes the cluster's write lock and sees the latest state.

A transaction that only reads needs no lock:

    with deferred():
        with transaction.atomic():
            …one snapshot for several queries…

The middleware does this for GET, HEAD and OPTIONS requests, until their route has written. It leaves a database alone
that has a `transaction_mode` in its OPTIONS.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_mode: ContextVar[str | None] = ContextVar("litefs_django_mode", default=None)
# The middleware's function that tells whether the current request is expected only to read.
_only_reads: ContextVar[Callable[[], bool]] = ContextVar(
    "litefs_django_reading", default=lambda: False
)


def mode_to_begin(configured: str | None) -> str:
    """Returns the mode of a transaction that begins now. `configured` is the database's `transaction_mode`."""
    return _mode.get() or configured or ("DEFERRED" if _only_reads.get()() else "IMMEDIATE")


def mode_of_this_context() -> str | None:
    """Returns the mode that `mode` has set, or None if the settings apply."""
    return _mode.get()


@contextmanager
def deferred() -> Iterator[None]:
    """Transactions inside this block take no write lock until they write. It also works as a decorator."""
    with mode("DEFERRED"):
        yield


@contextmanager
def mode(name: str | None) -> Iterator[None]:
    """Transactions inside this block begin in the given mode. With None, the settings apply."""
    before = _mode.set(name)
    try:
        yield
    finally:
        _mode.reset(before)


@contextmanager
def reading_while(only_reads: Callable[[], bool]) -> Iterator[None]:
    """For the middleware: transactions inside this block are DEFERRED by default, as long as the function returns true."""
    before = _only_reads.set(only_reads)
    try:
        yield
    finally:
        _only_reads.reset(before)
