"""Waits until a node has reached a token. Synchronous and asynchronous callers share this plan."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping

from litefs_py.domain.errors import WaitTimeout
from litefs_py.domain.position import Position, Token

# A follower usually shows a commit within a fraction of a millisecond.
FIRST_PAUSE = 0.0005
LONGEST_PAUSE = 0.02


def wait_plan(
    token: Mapping[str, int] | str, seconds: float, clock: Callable[[], float]
) -> Generator[tuple[list[str], float], Mapping[str, Position], None]:
    """Yields the databases to check and the time to sleep first, and receives their positions."""
    end = clock() + seconds
    missing: dict[str, int] = Token(token)
    pause = 0.0
    while True:
        positions = yield list(missing), pause
        missing = {
            name: txid
            for name, txid in missing.items()
            if name not in positions or positions[name].txid < txid
        }
        if not missing:
            return
        if clock() >= end:
            raise WaitTimeout(f"the node did not reach {Token(missing)!r} within {seconds:g} s")
        pause = min(max(pause * 2, FIRST_PAUSE), LONGEST_PAUSE, max(0.0, end - clock()))
