"""The exception hierarchy.

Those that an SQL statement can raise also inherit from `sqlite3.OperationalError`, so existing handlers keep working.
"""

from __future__ import annotations

import sqlite3

LITEFS_HOLDS_ONLY = (
    "The LiteFS engine holds only databases, directly in the mount. "
    "The default engine, embedded, also holds directories and uploads"
)


class LitefsError(Exception):
    """The base class of all exceptions of this package."""


class SettingsError(LitefsError, ValueError):
    """A setting is invalid. The message names it and, if it is unknown, suggests the closest known one."""


class BinaryNotFound(LitefsError):
    """The `litefs-py` program was not found. Features that do not need it still work."""


class RestoreFailed(LitefsError):
    """Restoring from the backup, or listing it, failed."""


class NodeDown(LitefsError, sqlite3.OperationalError):
    """The node's daemon does not answer, or its mount is not there. Nothing was committed."""


class TempObjectsLost(NodeDown):
    """A connection with TEMP objects would have to be reopened. A retry needs a new connection."""


class QuorumLost(LitefsError, sqlite3.OperationalError):
    """There is no leader with a quorum, so no node can write. Nothing was committed."""


class NotPrimaryError(LitefsError, sqlite3.OperationalError):
    """This node must not write. Nothing was committed.

    `primary` is the name of the node that may write, and `address` is its mesh address, if they are known. `passed` is
    true if this node has become the primary since, so that a retry may succeed.
    """

    def __init__(
        self,
        message: str,
        primary: str | None = None,
        address: str | None = None,
        passed: bool = False,
    ) -> None:
        super().__init__(message)
        self.primary = primary
        self.address = address
        self.passed = passed


class AccessDenied(LitefsError, sqlite3.OperationalError):
    """This process lacks the permission to use the mount or a directory in it. A retry does not help."""


class SerializationFailure(LitefsError, sqlite3.OperationalError):
    """Another transaction got ahead of this one's first write, and what this one had read may be outdated.

    Nothing was committed. Retry the transaction. Beginning it with BEGIN IMMEDIATE avoids this error.
    """


class UnsafeMigration(LitefsError, sqlite3.OperationalError):
    """A statement of a migration was refused: it would have deleted rows of other tables."""


# After these errors nothing was committed, so the request may be retried on another node.
SAFE_TO_REPEAT = (NodeDown, QuorumLost, NotPrimaryError, SerializationFailure)


class CommitOutcomeUnknown(LitefsError, sqlite3.OperationalError):
    """A COMMIT failed after it was sent to the other nodes, so it may have been committed anyway.

    Retry only if running it twice is harmless. `transactions` holds the daemon's IDs for it, under which `/cluster` and
    the log report the outcome.
    """

    def __init__(self, message: str, transactions: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.transactions = transactions


class WaitTimeout(LitefsError, TimeoutError):
    """Waiting for a position, a barrier or a node timed out."""


class ApiError(LitefsError):
    """A node answered a request with an error. `code` is the HTTP status."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"{message} ({code})")
        self.code = code
        self.message = message


class NotAllowed(ApiError):
    """401 or 403: the request needs the token or the Unix socket."""


class NotFound(ApiError):
    """404: nothing has that name."""


class Conflict(ApiError):
    """409: the name is taken."""


class Refused(ApiError):
    """400, 412 or 422: the request is invalid, or does not fit the current state."""


class Unavailable(ApiError):
    """503: the node cannot serve the request now, or it timed out."""


def of_code(code: int, message: str) -> ApiError:
    """Returns the exception for an HTTP status."""
    kinds: dict[int, type[ApiError]] = {
        400: Refused, 401: NotAllowed, 403: NotAllowed, 404: NotFound,
        409: Conflict, 412: Refused, 422: Refused, 503: Unavailable,
    }  # fmt: skip
    return kinds.get(code, ApiError)(code, message)
