"""With `engine: litefs`, a replica forwards requests that write to the primary's application.

This module adapts Django's requests to `litefs_py.framework.forwarding`, which is what the name
`forwarding` means below. The middleware calls:

1. `is_of_concern`, to learn whether the request needs the primary.
2. `before` ahead of the view, or `after` when the view has failed. They return a decision, `step`:
   `Forward`, or an `Answer`, which is the middleware's own refusal.
3. `do`, which carries the decision out. The primary's response comes back as `Forwarded`.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from litefs_py.framework import forwarding
from litefs_py.framework.forwarding import Answer, Forward, Hop

from litefs_django import conf
from litefs_django.attempt import attempt_of

log = logging.getLogger("litefs_django")


class Forwarded(StreamingHttpResponse):
    """The response of the primary's application. Repeated headers stay separate."""

    def __init__(self, answer: Any) -> None:
        super().__init__(answer, status=answer.status)
        self._relayed_headers = [
            (n.decode("latin-1"), v.decode("latin-1")) for n, v in answer.headers
        ]
        del self.headers["Content-Type"]
        for name, value in self._relayed_headers:
            self.headers[name] = value

    def items(self) -> Iterable[tuple[str, str]]:
        """Returns the headers for the server to send."""
        return [(name.title(), value) for name, value in self._relayed_headers]


def is_of_concern(request: HttpRequest) -> bool:
    """Whether the request is expected to write, and a replica would forward or refuse it."""
    return rules().concern(_method(request), _path(request))


def before(request: HttpRequest, primary: str | None) -> Forward | Answer | None:
    """Decides whether to forward or refuse the request. None means that the local view serves it."""
    return rules().before(_headers(request), primary)


def after(request: HttpRequest, error: BaseException, is_idempotent: bool) -> Forward | Answer:
    """Decides on a request that failed here without committing anything."""
    return rules().after(_method(request), _path(request), _headers(request), error, is_idempotent)


def is_write(request: HttpRequest) -> bool:
    """Returns whether the request is expected to write."""
    return rules().is_write(_method(request), _path(request))


def _method(request: HttpRequest) -> str:
    return request.method or ""


def _path(request: HttpRequest) -> str:
    return rules().path_of(request.path, request.META.get("SCRIPT_NAME", ""))


def has_body(request: HttpRequest) -> bool:
    """Returns whether the request has a body, which prevents serving it twice."""
    return forwarding.has_body(_headers(request))


def rules() -> forwarding.Rules:
    """Returns the configured rules."""
    return conf.litefs().rules


def respond(answer: Answer) -> HttpResponse:
    """Converts the middleware's own answer to a Django response."""
    response = HttpResponse(answer.text, status=answer.status)
    for name, value in answer.headers:
        response[name.decode().title()] = value.decode("latin-1")
    return response


def do(request: HttpRequest, step: Forward | Answer) -> HttpResponseBase:
    """Carries out a decision: it forwards the request, or returns the middleware's own answer."""
    if isinstance(step, Answer):
        return _refuse(request, step)
    outgoing, pieces = _outgoing(request, step)
    try:
        return Forwarded(forwarding.send(outgoing, pieces))
    except forwarding.NotSent as error:
        return _not_sent(request, error)
    except forwarding.NoAnswer as error:
        return _no_answer(request, error)


async def do_async(request: HttpRequest, step: Forward | Answer) -> HttpResponseBase:
    """Like `do`, for asyncio."""
    if isinstance(step, Answer):
        return _refuse(request, step)
    outgoing, pieces = await sync_to_async(_outgoing, thread_sensitive=False)(request, step)
    try:
        return Forwarded(await forwarding.send_async(outgoing, _awaited(pieces)))
    except forwarding.NotSent as error:
        return _not_sent(request, error)
    except forwarding.NoAnswer as error:
        return _no_answer(request, error)


def _not_sent(request: HttpRequest, error: Exception) -> HttpResponse:
    return _refuse(request, rules().unavailable(f"cannot reach the primary: {error}"))


def _refuse(request: HttpRequest, answer: Answer) -> HttpResponse:
    log_refusal(request, answer)
    return respond(answer)


def log_refusal(request: HttpRequest, answer: Answer) -> None:
    """Logs why the middleware gives this answer."""
    attempt_of(request).is_refused = True
    log.warning("%r: answered %d: %s", request.path, answer.status, answer.reason)


def _no_answer(request: HttpRequest, error: Exception) -> HttpResponse:
    log.error("%s: no answer from the primary: %s", request.path, error)
    return respond(forwarding.no_answer())


async def _awaited(pieces: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Reads the body in a thread. Under ASGI, Django has already buffered it in memory or in a file."""

    @sync_to_async(thread_sensitive=False)
    def step() -> bytes:
        return next(pieces, b"")

    while piece := await step():
        yield piece


def _outgoing(request: HttpRequest, step: Forward) -> tuple[forwarding.Outgoing, Iterator[bytes]]:
    """Returns the request for the primary, and the pieces of its body."""
    headers = _headers(request)
    # None means a chunked body, which is read until it ends.
    length = forwarding.announced(headers, endless=True) if step.body else 0
    pieces = forwarding.pieces(request, length)
    if length is None:
        # Under WSGI, Django provides no body if its length is unknown. So read the first piece to
        # see whether there is one, and put it back.
        first = next(pieces, b"")
        length, pieces = (None, _prepend(first, pieces)) if first else (0, iter(()))
    scheme = "https" if request.is_secure() else "http"
    hop = Hop(os.uname().nodename, request.META.get("REMOTE_ADDR"), scheme)
    # The target is the path and query as the client sent them. Only ASGI has a scope.
    scope = getattr(request, "scope", None)
    if scope is not None:
        target = forwarding.target_of_scope(scope)
    else:
        # FORCE_SCRIPT_NAME replaces SCRIPT_NAME with a prefix that was not in this request's path.
        forced = settings.FORCE_SCRIPT_NAME is not None
        environ = {**request.META, "SCRIPT_NAME": ""} if forced else request.META
        target = forwarding.target_of_environ(environ)
    seconds = conf.litefs().forward_timeout
    outgoing = forwarding.Outgoing(
        step.url, target, _method(request), forwarding.outward(headers, hop), length, seconds
    )
    return outgoing, pieces


def _prepend(first: bytes, pieces: Iterator[bytes]) -> Iterator[bytes]:
    yield first
    yield from pieces


def _headers(request: HttpRequest) -> forwarding.Headers:
    return forwarding.of_environ(request.META)
