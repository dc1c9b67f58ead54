"""Chooses how transactions begin. The default, IMMEDIATE, takes the cluster's write lock and sees the latest state.

A transaction that only reads needs no lock:

    with deferred():
        with transaction.atomic():
            …one snapshot for several queries…

The middleware does this for GET, HEAD and OPTIONS requests, until they have written. It leaves a database alone that
has a `transaction_mode` in its OPTIONS.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from litefs_py.framework.writes import Written

_mode: ContextVar[str | None] = ContextVar("litefs_django_mode", default=None)
# What the current request has written, if it is expected only to read.
_reading_request: ContextVar[Written | None] = ContextVar("litefs_django_reading", default=None)


def mode_to_begin(configured: str | None) -> str:
    """Returns the mode of a transaction that begins now. `configured` is the database's `transaction_mode`."""
    written = _reading_request.get()
    # A request that has written cannot be run again, so it must not lose the race for a later write.
    only_reads = written is not None and not written and not written.committed
    return _mode.get() or configured or ("DEFERRED" if only_reads else "IMMEDIATE")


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
def reading_until_written(written: Written, yes: bool = True) -> Iterator[None]:
    """For the middleware: transactions inside this block are DEFERRED by default, until it has written."""
    before = _reading_request.set(written if yes else None)
    try:
        yield
    finally:
        _reading_request.reset(before)
