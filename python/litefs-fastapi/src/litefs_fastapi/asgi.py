"""Middleware for any ASGI application. It provides read-your-writes, and answers 503 while the node cannot serve.

With `engine: litefs`, it forwards requests that write to the primary's application. Bodies pass through unchanged in
both directions. Reading requests begin their transactions DEFERRED until their route has written (see
`litefs_fastapi.sqlalchemy`).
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
        kept = dict(scope)
        if await self._serve(scope, receive, send, mount, token):
            return
        # An idempotent request lost the race for its first write. It gets the write lock from the start.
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
        """Serves the request. Returns false if it has to run again."""
        begun = False
        write = again or self.rules.is_write(scope["method"], self._path(scope))

        failure: BaseException | None = None

        async def with_position(message: Message) -> None:
            nonlocal begun, failure
            if message["type"] == "http.response.start":
                failure = failures.behind_error_page(message["status"], names)
                begun = failure is None
                if begun and names and self.cookies.on:
                    position = await self._position(mount, names, token, scope)
                    message = {**message, "headers": [*message.get("headers", []), *position]}
            if failure is None:
                await send(message)

        with (
            writes.watching() as names,
            self._routes.watching(lambda: _route(scope), names, write) as only_reads,
            reading_while(only_reads),
        ):
            try:
                await self.app(scope, receive, with_position)
            except Exception as error:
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
