"""Finds the cause of an SQLite error on the mount: a node that is down, a lost quorum, or an unknown outcome.

SQLite reports several causes as `disk I/O error` or `database is locked`. The node knows more, so it is asked once,
with a timeout as short as that of a health check.

With LiteFS as the engine, only the primary writes. A refused write is then `disk I/O error` at COMMIT in WAL mode, and
`attempt to write a readonly database` with a rollback journal or `PRAGMA query_only`.
"""

from __future__ import annotations

import sqlite3
from dataclasses import dataclass
from pathlib import PurePosixPath

from litefs_py.domain.errors import (
    CommitOutcomeUnknown,
    LitefsError,
    NodeDown,
    NotPrimaryError,
    QuorumLost,
)
from litefs_py.domain.sqlite_codes import Code, code_of, could_not_write
from litefs_py.domain.status import Status

# The wall clock may be set back a little while a statement runs.
_CLOCK_TOLERANCE_SECONDS = 1.0
_AMBIGUOUS_CODES = {Code.BUSY, Code.IOERR, Code.CANTOPEN, Code.PROTOCOL, Code.CORRUPT}


@dataclass(frozen=True)
class Failure:
    """A statement that failed. `began` is its start time by the wall clock.

    `one_writer` says that only the primary may write. `replica` says that this node was a replica when the transaction
    began. `primary` is the primary's name according to the mount. `silence` says why the node gave no status.
    """

    error: sqlite3.Error
    database: str
    committing: bool
    began: float
    one_writer: bool = False
    replica: bool = False
    primary: str | None = None
    silence: str = "the node's daemon does not answer"


def needs_status(error: BaseException) -> bool:
    """Whether asking the node tells more than the error itself."""
    code = code_of(error)
    return code in _AMBIGUOUS_CODES or code is Code.READONLY


def diagnose(failure: Failure, status: Status | None, stale: bool) -> LitefsError | None:
    """Returns the exception to raise instead of SQLite's, or None if there is nothing to add.

    `status` is None if the node does not answer. `stale` says that the connection belongs to a mount that is gone.
    """
    code = code_of(failure.error)
    if failure.one_writer and _was_refused(failure):
        return _not_primary(failure, status)
    if code is Code.READONLY:
        return None if status is None else _diagnose_read_only(failure, status)
    if code not in _AMBIGUOUS_CODES:
        return None
    if failure.committing and code is Code.IOERR:
        return _diagnose_commit(failure, status, stale)
    if status is None:
        return NodeDown(f"{failure.error}: {failure.silence}")
    if not status.serving:
        return NodeDown(
            f"{failure.error}: the node's daemon does not serve its mount at the moment"
        )
    if stale:
        return NodeDown(
            f"{failure.error}: the daemon was restarted after this connection was opened"
        )
    if code in (Code.BUSY, Code.IOERR) and not status.can_write:
        return QuorumLost(f"{failure.error}: there is no leader with a quorum")
    return None


def _diagnose_read_only(failure: Failure, status: Status) -> LitefsError | None:
    """Returns None if the node may write the database. The connection itself is then read-only, as with `mode=ro`."""
    refusal = f"{failure.error}: this node must not write {failure.database}"
    if status.raft_role == "learner":
        return NotPrimaryError(f"{refusal}, because it is a learner")
    for application in status.applications:
        owns = PurePosixPath(failure.database).is_relative_to(application.options.directory)
        if owns and application.node != status.name:
            reason = f"it is not the active machine of the application {application.name}"
            return NotPrimaryError(f"{refusal}, because {reason}")
    return None


def _diagnose_commit(failure: Failure, status: Status | None, stale: bool) -> LitefsError | None:
    if status is None or stale:
        return CommitOutcomeUnknown(
            f"{failure.error}: the daemon ended during a commit to {failure.database}"
        )
    if failure.one_writer and status.role == "replica":
        # The node was the primary when the transaction began. LiteFS may or may not have replicated it.
        return CommitOutcomeUnknown(
            f"{failure.error}: {status.name} stopped being the primary during a commit to {failure.database}"
        )
    since = (failure.began - _CLOCK_TOLERANCE_SECONDS) * 1000
    listed = [
        entry
        for entry in status.indeterminate
        if entry.database == failure.database
        and entry.answered_ms >= since
        and entry.outcome != "refused"
    ]
    if listed:
        names = tuple(entry.transaction for entry in listed)
        return CommitOutcomeUnknown(
            f"{failure.error}: {failure.database} may have been committed anyway "
            f"({', '.join(names)})",
            names,
        )
    if not status.can_write:
        return QuorumLost(f"{failure.error}: there is no leader with a quorum; rolled back")
    return None


def _was_refused(failure: Failure) -> bool:
    """Returns whether the engine refused the write, so that no node has any of the transaction."""
    code = code_of(failure.error)
    if code is Code.IOERR:
        # A replica refuses every commit. If the transaction began on the primary, only a failed
        # write(2) is conclusive: without its commit frame, or with the rollback journal still in
        # place, the transaction is not committed.
        return (failure.committing and failure.replica) or could_not_write(failure.error)
    return code is Code.READONLY


def _not_primary(failure: Failure, status: Status | None) -> LitefsError | None:
    """Diagnoses a write that LiteFS refused, by who is the primary now. There may be none."""
    if status is None:
        return _without_status(failure)
    # A node can be named as the leader before its role says "primary". It is being promoted then.
    if status.role == "primary" or status.leader == status.name:
        is_promoting = code_of(failure.error) is Code.READONLY and status.role != "primary"
        if is_promoting or failure.replica:
            message = f"{failure.error}: {status.name} became the primary only after the transaction began"
            return NotPrimaryError(message, status.name, passed=True)
        # The disk is full or broken, or the connection is read-only, and SQLite's error says so.
        return None
    if status.leader is None:
        return QuorumLost(f"{failure.error}: there is no primary at the moment")
    address = next((m.address for m in status.members if m.name == status.leader), None)
    message = f"{failure.error}: only the primary, {status.leader}, writes {failure.database}"
    return NotPrimaryError(message, status.leader, address)


def _without_status(failure: Failure) -> LitefsError:
    """Diagnoses a refused write while the daemon does not answer, which may itself be the cause."""
    code = code_of(failure.error)
    if code is Code.READONLY or failure.replica:
        who = failure.primary or "another node"
        message = f"{failure.error}: only the primary, {who}, writes {failure.database}"
        return NotPrimaryError(message, failure.primary)
    if code is Code.IOERR and failure.committing:
        return CommitOutcomeUnknown(
            f"{failure.error}: the daemon ended during a commit to {failure.database}"
        )
    return NodeDown(f"{failure.error}: {failure.silence}")
