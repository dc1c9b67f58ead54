"""Chooses how transactions begin. The default, IMMEDIATE, takes the cluster's write lock and sees the latest state.

A transaction that only reads needs no lock:

    with deferred():
        with transaction.atomic():
            …one snapshot for several queries…

The middleware does this for GET, HEAD and OPTIONS requests.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_mode: ContextVar[str | None] = ContextVar("litefs_django_mode", default=None)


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
