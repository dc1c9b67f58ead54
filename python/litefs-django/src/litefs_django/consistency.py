"""Explicit barriers and read-your-writes. Each works as a decorator or a context manager, sync or async.

A *barrier* waits until this node shows all that any node has committed. A *token* maps database
names to transaction ids, and a node has reached it when it shows those transactions.

@barrier                        with barrier():          async with barrier(timeout=2):
def report(request): …              …                        …

with read_your_writes(token) as seen:   # waits until this node has reached the token
    …
str(seen.token)                         # also covers the writes of the block, as text for the next job

`idempotent` is only a decorator. It tells the middleware that a view may run twice.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, overload

from asgiref.sync import iscoroutinefunction, sync_to_async
from litefs_py import Token
from litefs_py.framework import writes

from litefs_django import conf

if TYPE_CHECKING:
    from typing_extensions import Self

F = TypeVar("F", bound=Callable[..., Any])


class _Scope:
    """A synchronous and asynchronous context manager that is also a decorator."""

    def enter(self) -> None:
        raise NotImplementedError

    async def enter_async(self) -> None:
        await sync_to_async(self.enter, thread_sensitive=False)()

    def leave(self) -> None:
        pass

    def again(self) -> _Scope:
        """Returns the scope for one call of the decorated function. One with state is copied."""
        return self

    def __enter__(self) -> Self:
        self.enter()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.leave()

    async def __aenter__(self) -> Self:
        await self.enter_async()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.leave()

    def __call__(self, function: F) -> F:
        if iscoroutinefunction(function):

            @wraps(function)
            async def awaited(*args: Any, **kwargs: Any) -> Any:
                async with self.again():
                    return await function(*args, **kwargs)

            return awaited  # type: ignore[return-value]

        @wraps(function)
        def called(*args: Any, **kwargs: Any) -> Any:
            with self.again():
                return function(*args, **kwargs)

        return called  # type: ignore[return-value]


class _Barrier(_Scope):
    def __init__(self, timeout: float) -> None:
        self.timeout = timeout

    def enter(self) -> None:
        conf.mount().barrier(self.timeout)


@overload
def barrier(function: F, /) -> F: ...
@overload
def barrier(*, timeout: float = ...) -> _Barrier: ...
def barrier(function: Any = None, /, *, timeout: float = 10.0) -> Any:
    """Waits until this node shows everything committed so far on any node. Raises `QuorumLost` or `WaitTimeout`."""
    scope = _Barrier(timeout)
    return scope if function is None else scope(function)


class ReadYourWrites(_Scope):
    """After the block, `token` covers both the awaited token and the block's writes."""

    def __init__(self, token: Mapping[str, int] | str | None, timeout: float) -> None:
        self.token = Token(token)
        self.timeout = timeout
        # The context manager that tracks the block's writes, and the databases that it has seen.
        self._watch: Any = None
        self._names: set[str] = set()

    def again(self) -> ReadYourWrites:
        """Returns a new scope for each call of the decorated function."""
        return ReadYourWrites(self.token, self.timeout)

    def enter(self) -> None:
        """Waits for the token, and starts tracking writes."""
        conf.mount().wait(self.token, self.timeout)
        self._begin()

    async def enter_async(self) -> None:
        """Waits for the token, and starts tracking writes."""
        await conf.mount().wait_async(self.token, self.timeout)
        self._begin()

    def _begin(self) -> None:
        self._watch = writes.watching()
        self._names = self._watch.__enter__()

    def leave(self) -> None:
        """Adds the block's writes to the token."""
        self._watch.__exit__(None, None, None)
        self.token = self.token.joined(conf.mount().token(*self._names))


def read_your_writes(
    token: Mapping[str, int] | str | None = None, *, timeout: float = 10.0
) -> ReadYourWrites:
    """Waits for a token and produces a new one, for code without cookies, such as jobs and queues.

    The token may be a `Token`, its text, or what JSON made of it. Anything else raises `ValueError` before the block.
    """
    return ReadYourWrites(token, timeout)


def idempotent(view: F) -> F:
    """Marks a view as safe to run twice with the same request.

    A failure of the cluster then gives 503 instead of an error page even if the request has or may
    have committed, so that a load balancer tries another node. A GET begins without the write lock.
    If another transaction changes what it has read before its first write, it runs again with the
    lock. A GET that writes on a replica of LiteFS is forwarded.
    """
    view.litefs_idempotent = True  # type: ignore[attr-defined]
    return view
