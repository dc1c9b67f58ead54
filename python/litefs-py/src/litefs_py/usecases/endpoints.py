"""Chooses which endpoint to try next, for both the synchronous and the asynchronous client.

A *plan* is a generator. It yields the endpoint to try, and receives the answer or the failure.

- A request about one node (health, positions, a barrier) goes only to the first endpoint.
- A read-only request fails over to the next endpoint, and later ones start with the endpoint that answered.
- A request that changes something fails over only if nothing was sent, because it could otherwise run twice.
- All attempts share one deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Generic, TypeVar

from litefs_py.domain.errors import NodeDown, WaitTimeout

T = TypeVar("T")


class Reach(Enum):
    """Which endpoints may answer a request."""

    THIS_NODE = "the first endpoint"
    ANY_NODE = "the next one if one is down"
    ANY_NODE_ONCE = "the next one if nothing was sent"


@dataclass(frozen=True)
class Call(Generic[T]):
    """A request to a node, and the function that parses its answer."""

    method: str
    path: str
    read: Callable[[Answer], T]
    reach: Reach = Reach.ANY_NODE
    query: dict[str, str] = field(default_factory=dict)
    body: Any = None
    content: bytes | None = None
    # The seconds that the node may spend on this request, which are added to the client's timeout.
    extra_timeout: float = 0.0


@dataclass(frozen=True)
class Answer:
    """A node's answer."""

    code: int
    body: bytes
    content_type: str = ""


@dataclass(frozen=True)
class Unreached:
    """An attempt that got no answer. `sent` says that the request may have arrived."""

    why: str
    sent: bool
    timed_out: bool = False


@dataclass(frozen=True)
class Try:
    """One attempt: the index of the endpoint, and the timeout."""

    endpoint: int
    seconds: float


class Endpoints:
    """The number of endpoints, and the one that answered last."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.last_good = 0

    def plan(
        self, reach: Reach, seconds: float, clock: Callable[[], float]
    ) -> Generator[Try, Answer | Unreached, Answer]:
        """Yields attempts and returns the answer, or raises `NodeDown` or `WaitTimeout`."""
        end = clock() + seconds
        order = [0] if reach is Reach.THIS_NODE else self._order()
        problems: list[Unreached] = []
        for turn, endpoint in enumerate(order):
            left = end - clock()
            if left <= 0:
                break
            # A frozen node must leave time for the others.
            share = left / (len(order) - turn) if reach is Reach.ANY_NODE else left
            got = yield Try(endpoint, share)
            if isinstance(got, Answer):
                if reach is not Reach.THIS_NODE:
                    self.last_good = endpoint
                return got
            problems.append(got)
            if got.sent and reach is Reach.ANY_NODE_ONCE:
                break
        said = "; ".join(p.why for p in problems) or "no time was left"
        if problems and all(p.timed_out for p in problems):
            raise WaitTimeout(f"no answer within {seconds:g} s: {said}")
        raise NodeDown(f"no node answers: {said}")

    def _order(self) -> list[int]:
        first = self.last_good
        return [(first + n) % self.number for n in range(self.number)]
