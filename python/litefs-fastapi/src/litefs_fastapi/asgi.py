"""Middleware for any ASGI application. It provides read-your-writes, and answers 503 while the node cannot serve.

With `engine: litefs`, it forwards requests that write to the primary's application. Bodies pass through unchanged in
both directions. Reading requests begin their transactions DEFERRED until their route has written (see
`litefs_fastapi.sqlalchemy`).

`__call__` takes an HTTP request through these stages:

1. A LiteFS replica forwards or refuses a request that is expected to write (`rules.concern`).
   `rules.before` decides between `Forward` and `Answer`, which is our own response.
2. The client may bring a *token*, the transaction id (*position*) of each database that it has
   written. `cookie.reach_async` waits until this node has those transactions.
3. `_serve` runs the application, and adds a new token to the response of a request that wrote.
4. A reading request has no write lock, so another writer may change what it read before it writes
   after all. If it is marked as idempotent, `_serve` then runs once more, with the lock.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, MutableMapping
from contextlib import aclosing
from typing import Any

from litefs_py import Mount, NodeDown, Token, WaitTimeout
from litefs_py.framework import cookie, forwarding, writes
from litefs_py.framework.forwarding import Answer, Forward, Hop

from litefs_fastapi import failures
from litefs_fastapi.cookies import Cookies
from litefs_fastapi.mode import reading_while

log = logging.getLogger("litefs_fastapi")

# A close code of WebSockets.
_TRY_AGAIN_LATER = 1013

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]


class LitefsMiddleware:
    """`app = LitefsMiddleware(app, litefs)`; FastAPI: `litefs.install(app)`."""

    def __init__(self, app: App, litefs: Any) -> None:
        self.app = app
        self.litefs = litefs
        self.cookies = Cookies(litefs.settings)
        self.rules: forwarding.Rules = litefs.settings.rules
        self._routes = writes.WritingRoutes()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handles one request."""
        if scope["type"] == "websocket":
            await self._socket(scope, receive, send)
            return
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        mount: Mount = self.litefs.mount
        if self.rules.concern(scope["method"], self._path(scope)):
            primary = await mount.primary_async()
            step = self.rules.before(scope["headers"], primary)
            if step is not None:
                await self._forward_or_answer(step, scope, receive, send)
                return
        token = self.cookies.read(_header(scope, b"cookie"), _header(scope, b"litefs-position"))
        try:
            token = await cookie.reach_async(mount, token, self.litefs.settings.wait_timeout)
        except (NodeDown, WaitTimeout) as error:
            await _answer(scope, send, self.rules.failed(error))
            return
        # The application may change the scope, and a second run needs the original.
        kept = dict(scope)
        if await self._serve(scope, receive, send, mount, token):
            return
        # The request is not served yet. It runs again, with the write lock from the start.
        scope.clear()
        scope.update(kept)
        await self._serve(scope, _replay_empty_body(receive), send, mount, token, again=True)

    async def _serve(
        self,
        scope: Message,
        receive: Receive,
        send: Send,
        mount: Mount,
        token: Token,
        again: bool = False,
    ) -> bool:
        """Runs the application. Returns true if the request is served, false if it must run again.

        A *retryable failure* is an error of the cluster whose transaction has committed nothing.
        The application may raise it, or turn it into its own 500 page. The outcomes are:

        1. There is none, and the application's response or exception passes through.
        2. The response has begun, or the request has committed earlier: the error is raised.
        3. An idempotent reading request was overtaken before its first write: it runs again.
        4. Otherwise it is forwarded to the primary or refused, as `rules.after` decides.
        """
        # Whether the client has been sent the start of a response.
        begun = False
        write = again or self.rules.is_write(scope["method"], self._path(scope))

        # The retryable failure, if there is one.
        failure: BaseException | None = None

        async def with_position(message: Message) -> None:
            """Replaces `send`. Adds the token, or drops a 500 page of a retryable failure."""
            nonlocal begun, failure
            if message["type"] == "http.response.start":
                failure = failures.behind_error_page(message["status"], names)
                begun = failure is None
                if begun and names and self.cookies.on:
                    position = await self._position(mount, names, token, scope)
                    message = {**message, "headers": [*message.get("headers", []), *position]}
            if failure is None:
                await send(message)

        # `names`, which `with_position` reads too, is the set of databases that the request writes.
        # It also knows whether the request may have committed, and whether it is idempotent.
        # `_routes` remembers which routes have written, and `only_reads` is a function.
        with (
            writes.watching() as names,
            self._routes.watching(lambda: _route(scope), names, write) as only_reads,
            reading_while(only_reads),
        ):
            try:
                await self.app(scope, receive, with_position)
            except Exception as error:
                # This returns the retryable failure among the exception's causes, or None.
                failure = failures.safe_to_repeat(error)
                if begun or failure is None or names.committed:
                    raise
        if failure is None:
            return True
        if names.committed:
            raise failure
        if failures.runs_again(failure, names, scope["headers"]) and not write:
            return False
        step = self.rules.after(
            scope["method"], self._path(scope), scope["headers"], failure, names.is_idempotent
        )
        await self._forward_or_answer(step, scope, receive, send)
        return True

    async def _socket(self, scope: Message, receive: Receive, send: Send) -> None:
        """Serves or refuses a WebSocket, which cannot be forwarded."""
        path = self._path(scope)
        if self.rules.concern("GET", path):
            primary = await self.litefs.mount.primary_async()
            answer = self.rules.of_socket(path, primary)
            if answer is not None:
                await _refuse(scope, receive, send, answer)
                return
        await self.app(scope, receive, send)

    async def _position(
        self, mount: Mount, names: set[str], token: Token, scope: Message
    ) -> forwarding.Headers:
        """Returns the headers with the client's token, advanced by the writes to `names`."""
        secure = scope.get("scheme") == "https"
        headers = self.cookies.write(
            await cookie.after_writes_async(mount, set(names)), token, secure
        )
        return [(name.lower().encode(), value.encode()) for name, value in headers]

    def _path(self, scope: Message) -> str:
        return self.rules.path_of(scope["path"], scope.get("root_path", ""))

    # Forwarding

    async def _forward_or_answer(
        self, step: Forward | Answer, scope: Message, receive: Receive, send: Send
    ) -> None:
        if isinstance(step, Answer):
            await _answer(scope, send, step)
        else:
            await self._forward(step.url, scope, receive if step.body else _nothing, send)

    async def _forward(self, url: str, scope: Message, receive: Receive, send: Send) -> None:
        first = await receive()
        if first["type"] == "http.disconnect":
            return
        request = forwarding.Outgoing(
            url, forwarding.target_of_scope(scope), scope["method"], _outward(scope), _length(scope, first),
            self.litefs.settings.forward_timeout,
        )  # fmt: skip
        try:
            answer = await forwarding.send_async(request, _body(first, receive))
        except forwarding.NotSent as error:
            await _answer(scope, send, self.rules.unavailable(f"cannot reach the primary: {error}"))
        except forwarding.NoAnswer as error:
            log.error("%s: no answer from the primary: %s", scope["path"], error)
            await _answer(scope, send, forwarding.no_answer())
        except _ClientGone:
            log.info("%s: the client went away", scope["path"])
        else:
            await _relay(send, answer)


class _ClientGone(Exception):
    """The client disconnected while it was sending its request."""


def _route(scope: Message) -> Hashable:
    """Identifies the request's endpoint, which Starlette's router adds to the scope. Otherwise the path has to do."""
    return id(scope["endpoint"]) if "endpoint" in scope else str(scope["path"])


async def _relay(send: Send, answer: forwarding.AsyncIncoming) -> None:
    try:
        start = {"type": "http.response.start", "status": answer.status}
        await send({**start, "headers": answer.headers})
        async with aclosing(answer.__aiter__()) as body:
            async for piece in body:
                await send({"type": "http.response.body", "body": piece, "more_body": True})
        await send({"type": "http.response.body", "body": b""})
    finally:
        await answer.aclose()


async def _body(first: Message, receive: Receive) -> AsyncIterator[bytes]:
    message = first
    while True:
        if message["type"] == "http.disconnect":
            raise _ClientGone
        if piece := message.get("body"):
            yield piece
        if not message.get("more_body"):
            return
        message = await receive()


def _replay_empty_body(receive: Receive) -> Receive:
    """Replays the empty body for a retry. The only later message is the client's disconnect."""
    # Whether the body has been replayed.
    told = False

    async def next_message() -> Message:
        nonlocal told
        if told:
            return await receive()
        told = True
        return await _nothing()

    return next_message


async def _nothing() -> Message:
    return {"type": "http.request", "body": b""}


def _length(scope: Message, first: Message) -> int | None:
    """Returns the declared length of the body, or that of its only message, or else None."""
    told = forwarding.length(scope["headers"])
    if told is not None or first.get("more_body"):
        return told
    return len(first.get("body", b""))


def _outward(scope: Message) -> forwarding.Headers:
    client = scope.get("client")
    hop = Hop(os.uname().nodename, client[0] if client else None, scope.get("scheme", "http"))
    return forwarding.outward(scope["headers"], hop)


async def _answer(scope: Message, send: Send, answer: Answer, protocol: str = "http") -> None:
    if answer.reason:
        log.warning("%r: answered %d: %s", scope["path"], answer.status, answer.reason)
    start = {"type": f"{protocol}.response.start", "status": answer.status}
    await send({**start, "headers": answer.headers})
    await send({"type": f"{protocol}.response.body", "body": answer.text})


async def _refuse(scope: Message, receive: Receive, send: Send, answer: Answer) -> None:
    """Refuses before the handshake, with an HTTP response if the server supports that. Other servers send 403."""
    await receive()
    if "websocket.http.response" in (scope.get("extensions") or {}):
        await _answer(scope, send, answer, "websocket.http")
    else:
        await send({"type": "websocket.close", "code": _TRY_AGAIN_LATER})


def _header(scope: Message, wanted: bytes) -> str:
    found = [value for name, value in scope["headers"] if name == wanted]
    return b"; ".join(found).decode("latin-1")
