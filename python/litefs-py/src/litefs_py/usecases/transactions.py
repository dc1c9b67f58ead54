"""Runs a function as one transaction, and retries as long as that is safe."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Protocol, TypeVar

from litefs_py.domain.errors import (
    CommitOutcomeUnknown,
    NodeDown,
    NotPrimaryError,
    QuorumLost,
    SerializationFailure,
    TempObjectsLost,
)
from litefs_py.domain.sqlite_codes import Code, code_of
from litefs_py.usecases import writes

T = TypeVar("T")
C = TypeVar("C", bound="Transactional")

_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.25


class Transactional(Protocol):
    """The methods that a connection needs. `begin` must reopen it after a restart of the daemon."""

    def begin(self) -> None:
        """BEGIN IMMEDIATE."""

    def commit(self) -> None:
        """COMMIT."""

    def rollback(self) -> None:
        """Rolls back the open transaction, if there is one."""


def run_in_transaction(
    connection: C,
    work: Callable[[C], T],
    *,
    timeout: float = 30.0,
    retry_unknown: bool = False,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> T:
    """Runs `work(connection)` in a transaction, commits it, and returns the result.

    It retries for up to `timeout` seconds while the database is busy, there is no leader, or the daemon is restarting.
    In those cases nothing was committed. `CommitOutcomeUnknown` is retried only with `retry_unknown`, which declares
    that running twice is harmless. The same applies if `work` has itself committed, as `executescript` does.
    `NotPrimaryError` is retried only if this node has become the primary since.
    """
    end = clock() + timeout
    pause = _FIRST_PAUSE
    while True:
        try:
            with writes.watching() as written:
                return _once(connection, work)
        except Exception as error:
            if written.committed and not retry_unknown:
                raise
            if not _should_retry(error, retry_unknown) or clock() + pause > end:
                raise
        sleep(pause * random.uniform(0.5, 1.0))
        pause = min(pause * 2, _LONGEST_PAUSE)


def _once(connection: C, work: Callable[[C], T]) -> T:
    connection.begin()
    try:
        result = work(connection)
        connection.commit()
    except BaseException:
        connection.rollback()
        raise
    return result


def _should_retry(error: Exception, retry_unknown: bool) -> bool:
    if isinstance(error, CommitOutcomeUnknown):
        return retry_unknown
    if isinstance(error, NotPrimaryError):
        return error.passed
    if isinstance(error, TempObjectsLost):
        return False
    again = (NodeDown, QuorumLost, SerializationFailure)
    return isinstance(error, again) or code_of(error) is Code.BUSY
