"""The middleware, which provides read-your-writes and begins reading requests without the write lock.

It answers 503 instead of an error page while the node cannot serve. With `engine: litefs`, it forwards requests that
write to the primary's application. It must be first in MIDDLEWARE, to see the sessions that other middleware saves
after the view.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.core.signals import got_request_exception
from django.http import HttpRequest, HttpResponse
from litefs_py import (
    CommitOutcomeUnknown,
    LitefsError,
    NodeDown,
    SerializationFailure,
    Token,
    WaitTimeout,
)
from litefs_py.framework import SAFE_TO_REPEAT, cookie, writes
from litefs_py.framework.forwarding import Answer, Forward

from litefs_django import conf, errors, forwarding
from litefs_django.db import transaction

log = logging.getLogger("litefs_django")


class LitefsMiddleware:
    """Sets a cookie with the positions after a write, and delays a request until this node has reached its cookie."""

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self.get_response = get_response
        self._awaits = iscoroutinefunction(get_response)
        if self._awaits:
            markcoroutinefunction(self)
        logging.getLogger("django.request").addFilter(_as_warning)

    def __call__(self, request: HttpRequest) -> HttpResponse | Awaitable[HttpResponse]:
        """Handles one request."""
        if self._awaits:
            return self._async(request)
        return self._sync(request)

    def _sync(self, request: HttpRequest) -> HttpResponse:
        if forwarding.is_of_concern(request):
            primary = conf.mount().primary()
            step = forwarding.before(request, primary)
            if step is not None:
                return forwarding.do(request, step)
        token = _token(request)
        try:
            _wait(token)
        except WaitTimeout as error:
            log.warning("%s: served without waiting any longer: %s", request.path, error)
        except NodeDown as error:
            request._litefs_error = error
            return forwarding.respond(forwarding.rules().unavailable())
        for mode in _modes(request):
            request._litefs_error = None
            with writes.watching() as names, errors.watching() as raised, transaction.mode(mode):
                request._litefs_written = names
                response = self.get_response(request)
            _detect_session_failure(request, response, raised)
            _fail_if_committed(request, response)
            if not _was_overtaken(request, names):
                break
        step = _step_after(request, response)
        if step is not None:
            return forwarding.do(request, step)
        return _answer(request, response, token, names)

    async def _async(self, request: HttpRequest) -> HttpResponse:
        if forwarding.is_of_concern(request):
            primary = await sync_to_async(conf.mount().primary, thread_sensitive=False)()
            step = forwarding.before(request, primary)
            if step is not None:
                return await forwarding.do_async(request, step)
        token = _token(request)
        try:
            await _wait_async(token)
        except WaitTimeout as error:
            log.warning("%s: served without waiting any longer: %s", request.path, error)
        except NodeDown as error:
            request._litefs_error = error
            return forwarding.respond(forwarding.rules().unavailable())
        for mode in _modes(request):
            request._litefs_error = None
            with writes.watching() as names, errors.watching() as raised, transaction.mode(mode):
                request._litefs_written = names
                response = await self.get_response(request)
            _detect_session_failure(request, response, raised)
            _fail_if_committed(request, response)
            if not _was_overtaken(request, names):
                break
        step = _step_after(request, response)
        if step is not None:
            return await forwarding.do_async(request, step)
        return _answer(request, response, token, names)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Answers without an error page or a logged traceback if another node can serve the request."""
        if not _may_be_repeated(request, error):
            return None
        request._litefs_error = error
        return forwarding.respond(forwarding.rules().failed(error))


def _modes(request: HttpRequest) -> tuple[str | None, ...]:
    """Returns the transaction mode for each attempt at a request.

    A reading request takes no write lock, because with ATOMIC_REQUESTS the cluster would serve only one page at a time.
    """
    if forwarding.is_write(request):
        return (None,)
    return ("DEFERRED", "IMMEDIATE")


def _was_overtaken(request: HttpRequest, written: set[str]) -> bool:
    """Returns whether a reading request lost a race for its first write, and can be retried with the write lock."""
    overtaken = isinstance(request._litefs_error, SerializationFailure)
    return overtaken and not written and not forwarding.has_body(request)


def _step_after(request: HttpRequest, response: HttpResponse) -> Forward | Answer | None:
    """Returns what replaces the response of a request that committed nothing, or None."""
    error = getattr(request, "_litefs_error", None)
    if error is None:
        return None
    step = forwarding.after(request, error)
    # If the view handled the exception itself, its response stays unless the request can be forwarded.
    return step if isinstance(step, Forward) or response.status_code in (400, 500) else None


def _detect_session_failure(
    request: HttpRequest, response: HttpResponse, raised: list[LitefsError]
) -> None:
    """Finds our error behind a 400. Django treats a failure to save the session as a concurrent logout (UpdateError)."""
    if response.status_code == 400 and raised and isinstance(raised[-1], SAFE_TO_REPEAT):
        request._litefs_error = raised[-1]


def _fail_if_committed(request: HttpRequest, response: HttpResponse) -> None:
    """Turns a failure into an error page if the request has committed. Other middleware may do so after the view."""
    error = request._litefs_error
    if error is not None and not _may_be_repeated(request, error):
        request._litefs_error = None
        if response.status_code != 500:
            raise error


def _wait(token: Token | None) -> None:
    # If the primary lacks a position, it was lost with the previous primary and will never arrive.
    if token and not conf.mount().is_primary():
        conf.mount().wait(token, conf.litefs().wait_timeout)


async def _wait_async(token: Token | None) -> None:
    if token and not await sync_to_async(conf.mount().is_primary, thread_sensitive=False)():
        await conf.mount().wait_async(token, conf.litefs().wait_timeout)


def _token(request: HttpRequest) -> Token | None:
    settings = conf.litefs()
    value = request.COOKIES.get(settings.cookie_name)
    if not value or not settings.read_your_writes or not settings.enabled:
        return None
    token = cookie.read(value, conf.keys(), time.time())
    known = set(conf.database_names().values())
    return Token({name: txid for name, txid in (token or {}).items() if name in known})


def _answer(
    request: HttpRequest, response: HttpResponse, token: Token | None, names: set[str]
) -> HttpResponse:
    settings = conf.litefs()
    if not names or not settings.read_your_writes or not settings.enabled:
        return response
    try:
        now = conf.mount().token(*names)
    except NodeDown:
        # The write was committed, but its position is unknown.
        return response
    value = cookie.sign((token or Token()).joined(now), conf.keys()[0], time.time())
    if value:
        response.set_cookie(
            settings.cookie_name,
            value,
            max_age=settings.cookie_max_age,
            httponly=True,
            secure=request.is_secure(),
            samesite="Lax",
        )
    return response


def _may_be_repeated(request: HttpRequest, error: BaseException | None) -> bool:
    match = request.resolver_match
    if match and getattr(match.func, "litefs_idempotent", False):
        return isinstance(error, (*SAFE_TO_REPEAT, CommitOutcomeUnknown))
    # The error describes only the last transaction of the request.
    written = getattr(request, "_litefs_written", writes.Written())
    return isinstance(error, SAFE_TO_REPEAT) and not written.committed


def _record_exception(sender: Any, request: HttpRequest | None = None, **_: Any) -> None:
    """Records an exception outside a view, such as from saving a session. Django has already turned it into a 500."""
    error = sys.exc_info()[1]
    if request is not None and _may_be_repeated(request, error):
        request._litefs_error = error


def _as_warning(record: logging.LogRecord) -> bool:
    """Lowers retryable 503s in Django's request log to warnings.

    Otherwise ADMINS would get one mail for each request while the daemon restarts.
    """
    request = getattr(record, "request", None)
    if getattr(request, "_litefs_error", None) is not None and record.levelno > logging.WARNING:
        record.levelno, record.levelname = logging.WARNING, logging.getLevelName(logging.WARNING)
    return True


got_request_exception.connect(_record_exception, dispatch_uid="litefs_django")
