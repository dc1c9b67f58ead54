"""Decides whether a request with a safe method, such as GET, begins its transactions without the write lock.

Without the lock, the cluster serves many pages at once. But a transaction that reads and then writes can lose the race
for its first write, and the request then fails. So a route that has written once takes the lock from then on.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager

from litefs_py.domain.errors import SerializationFailure
from litefs_py.usecases.writes import Written

# If a framework names no routes, each path counts as one, and clients can make up any number of those.
_MAX_ROUTES = 10_000


class WritingRoutes:
    """The routes whose requests with a safe method have written in this process, or have tried to."""

    def __init__(self) -> None:
        self._routes: set[Hashable] = set()

    @contextmanager
    def watching(
        self, route: Callable[[], Hashable], written: Written, is_write: bool
    ) -> Iterator[Callable[[], bool]]:
        """Surrounds a request, and yields a function that tells whether its next transaction is expected only to read.

        `route` is called late, because a framework finds the route only after the middleware has begun. A request with
        `is_write` always takes the lock, and says nothing about a GET of the same route.
        """
        # The route at the start of the last transaction without the lock. Flask has forgotten it by the end.
        lockless_route: Hashable = None

        def only_reads() -> bool:
            nonlocal lockless_route
            if is_write or written or written.committed or route() in self._routes:
                return False
            lockless_route = route()
            return True

        try:
            yield only_reads
        finally:
            if not is_write and (written or isinstance(written.last_error, SerializationFailure)):
                if len(self._routes) >= _MAX_ROUTES:
                    self._routes.clear()
                self._routes.add(lockless_route or route())
