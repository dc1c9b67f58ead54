"""The exceptions of litefs_py as subclasses of Django's `OperationalError`, so that either class catches them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import litefs_py
from django.db.utils import OperationalError
from litefs_py import LitefsError
from litefs_py.framework import writes


class NodeDown(litefs_py.NodeDown, OperationalError):
    """The node's daemon does not answer, or its mount is not there. Nothing was committed."""


class QuorumLost(litefs_py.QuorumLost, OperationalError):
    """There is no leader with a quorum. Nothing was committed."""


class NotPrimaryError(litefs_py.NotPrimaryError, OperationalError):
    """This node must not write. Nothing was committed."""


class SerializationFailure(litefs_py.SerializationFailure, OperationalError):
    """Another transaction got ahead of this one's first write. Nothing was committed."""


class CommitOutcomeUnknown(litefs_py.CommitOutcomeUnknown, OperationalError):
    """A COMMIT failed, but may have been committed anyway."""


class AccessDenied(litefs_py.AccessDenied, OperationalError):
    """This process lacks the permission to use the mount or a directory in it."""


class MigrationLockLost(OperationalError):
    """`migrate` was refused a commit, because another run may have taken its lock."""


def of_django(error: LitefsError) -> LitefsError:
    """Converts an error to its Django subclass."""
    if isinstance(error, litefs_py.CommitOutcomeUnknown):
        return CommitOutcomeUnknown(str(error), error.transactions)
    if isinstance(error, litefs_py.NotPrimaryError):
        return NotPrimaryError(str(error), error.primary, error.address, error.passed)
    for kind in (NodeDown, QuorumLost, SerializationFailure, AccessDenied):
        if isinstance(error, kind.__bases__[0]):
            return kind(str(error))
    return error


_seen: ContextVar[list[LitefsError] | None] = ContextVar("litefs_django_errors", default=None)


@contextmanager
def watching() -> Iterator[list[LitefsError]]:
    """Collects the errors raised in this context and its children, even if other code replaces them with its own."""
    found: list[LitefsError] = []
    before = _seen.set(found)
    try:
        yield found
    finally:
        _seen.reset(before)


def raised(error: LitefsError) -> LitefsError:
    """Records the error for `watching` and for `writes.watching`, and returns it."""
    writes.raised(error)
    found = _seen.get()
    if found is not None:
        found.append(error)
    return error
