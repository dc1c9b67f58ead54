"""The exceptions of litefs_py as subclasses of SQLAlchemy's `OperationalError`, so that either class catches them."""

from __future__ import annotations

from typing import Any

import litefs_py
from litefs_py import LitefsError
from sqlalchemy.exc import OperationalError


class _Wrapped(OperationalError):
    """Has the message and the attributes of litefs_py's exception, which is `orig`."""

    def __init__(
        self, statement: str | None, params: Any, orig: BaseException, *more: Any, **named: Any
    ) -> None:
        super().__init__(statement, params, orig, *more, **named)
        self.args = orig.args
        vars(self).update(vars(orig))

    def __str__(self) -> str:
        return str(self.orig)


class NodeDown(_Wrapped, litefs_py.NodeDown):
    """The node's daemon does not answer, or its mount is not there. Nothing was committed."""


class QuorumLost(_Wrapped, litefs_py.QuorumLost):
    """There is no leader with a quorum. Nothing was committed."""


class NotPrimaryError(_Wrapped, litefs_py.NotPrimaryError):
    """This node must not write. Nothing was committed."""


class SerializationFailure(_Wrapped, litefs_py.SerializationFailure):
    """Another transaction got ahead of this one's first write. Nothing was committed."""


class CommitOutcomeUnknown(_Wrapped, litefs_py.CommitOutcomeUnknown):
    """A COMMIT failed, but may have been committed anyway."""


class AccessDenied(_Wrapped, litefs_py.AccessDenied):
    """This process lacks the permission to use the mount or a directory in it."""


class UnsafeMigration(_Wrapped, litefs_py.UnsafeMigration):
    """A statement of a migration was refused: it would have deleted rows of other tables."""


def of_sqlalchemy(error: LitefsError, statement: str | None, parameters: Any) -> BaseException:
    """Converts an error to its SQLAlchemy subclass, if it has one."""
    if not isinstance(error, _Wrapped):
        for kind in _Wrapped.__subclasses__():
            if isinstance(error, kind.__bases__[-1]):
                is_gone = isinstance(error, litefs_py.NodeDown)
                return kind(statement, parameters, error, connection_invalidated=is_gone)
    return error
