"""The middleware, which provides read-your-writes and begins reading requests without the write lock.

It answers 503 instead of an error page while the node cannot serve. With `engine: litefs`, it forwards requests that
write to the primary's application. It must be first in MIDDLEWARE, to see the sessions that other middleware saves
after the view.

`_sync` and `_async` take a request through the same stages:

1. A LiteFS replica forwards or refuses a request that is expected to write (`is_of_concern`).
   `forwarding.do` carries out either decision: a `Forward`, or an `Answer`, which is our refusal.
2. The client may bring a *token*, the transaction id (*position*) of each database that it has
   written. `cookie.reach` waits until this node has those transactions.
3. The view runs in an `_attempt`. A reading request has no write lock, so another writer may change
   what it read before it writes after all. If it is idempotent, it then runs once more, with the
   lock (`_runs_again`).
4. After a retryable failure, the request is forwarded or refused (`_step_after`).
5. After a write, the response gets a new token (`_answer`).

`attempt_of(request)` has the state of the present attempt:

- `written` is the set of the databases that it wrote. `written.committed` says that it may have
  committed.
- `error` is a *retryable failure*, after which the client or a load balancer may safely send the
  request again (`_may_be_repeated`). `process_exception` sets it for a view, `_record_exception`
  for other middleware, and `_detect_session_failure` for a session. `_fail_if_committed` clears it
  if the request has committed since.
- `is_refused` says that we have logged a refusal of the request.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import got_request_exception
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from litefs_py import (
    CommitOutcomeUnknown,
    LitefsError,
    NodeDown,
    SerializationFailure,
    Token,
    WaitTimeout,
)
from litefs_py.framework import LITEFS_HOLDS_ONLY, SAFE_TO_REPEAT, cookie, writes
from litefs_py.framework.forwarding import Answer, Forward

from litefs_django import conf, errors, forwarding
from litefs_django.attempt import attempt_of, begin_attempt
from litefs_django.db import transaction


class LitefsMiddleware:
    """Sets a cookie and a header with the positions after a write, and delays a request that brings them back."""

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self.get_response = get_response
        self._routes = writes.WritingRoutes()
        self._awaits = iscoroutinefunction(get_response)
        if self._awaits:
            markcoroutinefunction(self)
        logging.getLogger("django.request").addFilter(_as_warning)

    def __call__(self, request: HttpRequest) -> HttpResponseBase | Awaitable[HttpResponseBase]:
        """Handles one request."""
        if self._awaits:
            return self._async(request)
        return self._sync(request)

    def _sync(self, request: HttpRequest) -> HttpResponseBase:
        if forwarding.is_of_concern(request):
            primary = conf.mount().primary()
            step = forwarding.before(request, primary)
            if step is not None:
                return forwarding.do(request, step)
        try:
            if token := _token(request):
                token = cookie.reach(conf.mount(), token, conf.litefs().wait_timeout)
        except (NodeDown, WaitTimeout) as error:
            return forwarding.do(request, forwarding.rules().failed(error))
        is_write = forwarding.is_write(request)
        for mode in _modes(is_write):
            with _attempt(request, is_write, mode, self._routes) as raised:
                response = self.get_response(request)
            _detect_session_failure(request, response, raised)
            _fail_if_committed(request, response)
            if not _runs_again(request):
                break
        step = _step_after(request, response)
        if step is not None:
            return forwarding.do(request, step)
        return _answer(request, response, token)

    async def _async(self, request: HttpRequest) -> HttpResponseBase:
        if forwarding.is_of_concern(request):
            primary = await conf.mount().primary_async()
            step = forwarding.before(request, primary)
            if step is not None:
                return await forwarding.do_async(request, step)
        try:
            if token := _token(request):
                token = await cookie.reach_async(conf.mount(), token, conf.litefs().wait_timeout)
        except (NodeDown, WaitTimeout) as error:
            return forwarding.do(request, forwarding.rules().failed(error))
        is_write = forwarding.is_write(request)
        for mode in _modes(is_write):
            with _attempt(request, is_write, mode, self._routes) as raised:
                response = await self.get_response(request)
            _detect_session_failure(request, response, raised)
            _fail_if_committed(request, response)
            if not _runs_again(request):
                break
        step = _step_after(request, response)
        if step is not None:
            return await forwarding.do_async(request, step)
        return _answer(request, response, token)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Answers without an error page or a logged traceback if another node can serve the request."""
        _explain_refused_file(error)
        if not _may_be_repeated(request, error):
            return None
        attempt_of(request).error = error
        return forwarding.respond(forwarding.rules().failed(error))


def _explain_refused_file(error: Exception) -> None:
    """A server runs no system checks, and LiteFS says only "Operation not permitted" of an upload."""
    path = error.filename if isinstance(error, PermissionError) else None
    if isinstance(path, str) and conf.is_on_mount(path) and conf.is_engine_litefs():
        raise ImproperlyConfigured(f"cannot store {path}. {LITEFS_HOLDS_ONLY}.") from error


def _modes(is_write: bool) -> tuple[str | None, ...]:
    """Returns the transaction mode for each attempt at a request. With None, the settings apply.

    A reading request gets a second attempt, with the write lock, but only if `_runs_again`.
    """
    return (None,) if is_write else (None, "IMMEDIATE")


@contextmanager
def _attempt(
    request: HttpRequest, is_write: bool, mode: str | None, routes: writes.WritingRoutes
) -> Iterator[list[LitefsError]]:
    """Surrounds one attempt at a request, and yields the errors that the backend raises in it.

    A reading request takes no write lock, because with ATOMIC_REQUESTS the cluster would serve only one page at a time.
    """
    with (
        # These two collect the databases that are written, and the backend's errors.
        writes.watching() as written,
        errors.watching() as raised,
        transaction.mode(mode),
        # `routes` remembers which routes have written. `only_reads` is a function that says whether
        # this request is still expected only to read, so that its transactions begin DEFERRED.
        routes.watching(lambda: _route(request), written, is_write) as only_reads,
        transaction.reading_while(only_reads),
    ):
        begin_attempt(request, written)
        yield raised


def _route(request: HttpRequest) -> str:
    """Returns the pattern of the request's URL, or its path before Django has found the view."""
    return f"/{request.resolver_match.route}" if request.resolver_match else request.path


def _is_idempotent(request: HttpRequest) -> bool:
    match = request.resolver_match
    return match is not None and getattr(match.func, "litefs_idempotent", False)


def _runs_again(request: HttpRequest) -> bool:
    """Whether an idempotent view was overtaken before its first write, and runs again here."""
    attempt = attempt_of(request)
    was_overtaken = isinstance(attempt.error, SerializationFailure) and not attempt.written
    return was_overtaken and _is_idempotent(request) and not forwarding.has_body(request)


def _step_after(request: HttpRequest, response: HttpResponseBase) -> Forward | Answer | None:
    """Returns what replaces the response of a request that committed nothing, or None."""
    error = attempt_of(request).error
    if error is None:
        return None
    step = forwarding.after(request, error, _is_idempotent(request))
    # A 500 is Django's error page, and a 400 is its page for a session that could not be saved.
    if isinstance(step, Forward) or response.status_code in (400, 500):
        return step
    # Any other response stays. If it has our status, it is the refusal of `process_exception`, with
    # the headers that other middleware has added to it.
    if response.status_code == step.status:
        forwarding.log_refusal(request, step)
    return None


def _detect_session_failure(
    request: HttpRequest, response: HttpResponseBase, raised: list[LitefsError]
) -> None:
    """Finds our error behind a 400. Django treats a failure to save the session as a concurrent logout (UpdateError)."""
    if response.status_code == 400 and raised and isinstance(raised[-1], SAFE_TO_REPEAT):
        attempt_of(request).error = raised[-1]


def _fail_if_committed(request: HttpRequest, response: HttpResponseBase) -> None:
    """Turns a failure into an error page if the request has committed. Other middleware may do so after the view."""
    error = attempt_of(request).error
    if error is not None and not _may_be_repeated(request, error):
        attempt_of(request).error = None
        if response.status_code != 500:
            raise error


def _token(request: HttpRequest) -> Token | None:
    """Returns the token in the request's cookie and header, limited to this project's databases."""
    settings = conf.litefs()
    values = [
        request.COOKIES.get(settings.cookie_name, ""),
        request.META.get("HTTP_LITEFS_POSITION", ""),
    ]
    if not any(values) or not settings.read_your_writes or not settings.enabled:
        return None
    token = cookie.read_all(values, conf.keys(), time.time())
    known = set(conf.database_names().values())
    return Token({name: txid for name, txid in token.items() if name in known})


def _answer(
    request: HttpRequest, response: HttpResponseBase, token: Token | None
) -> HttpResponseBase:
    """Adds a signed token to the response of a request that wrote, as a cookie and as a header."""
    settings = conf.litefs()
    names = attempt_of(request).written
    if not names or not settings.read_your_writes or not settings.enabled:
        return response
    # The present positions of the databases that were written.
    now = cookie.after_writes(conf.mount(), names)
    if not now:
        return response
    value = cookie.sign((token or Token()).joined(now), conf.keys()[0], time.time())
    if value:
        response[cookie.HEADER] = value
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
    """Whether the client may safely send the request again after this error.

    The errors in `SAFE_TO_REPEAT` guarantee that their transaction has committed nothing.
    """
    if _is_idempotent(request):
        return isinstance(error, (*SAFE_TO_REPEAT, CommitOutcomeUnknown))
    # The error describes only the last transaction of the request.
    return isinstance(error, SAFE_TO_REPEAT) and not attempt_of(request).written.committed


def _record_exception(sender: Any, request: HttpRequest | None = None, **_: Any) -> None:
    """Records an exception outside a view, such as from saving a session. Django has already turned it into a 500."""
    error = sys.exc_info()[1]
    if request is not None and _may_be_repeated(request, error):
        attempt_of(request).error = error


def _as_warning(record: logging.LogRecord) -> bool:
    """Lowers retryable 503s in Django's request log to warnings.

    Otherwise ADMINS would get one mail for each request while the daemon restarts.
    """
    request = getattr(record, "request", None)
    if not isinstance(request, HttpRequest) or record.levelno <= logging.WARNING:
        return True
    attempt = attempt_of(request)
    if attempt.error is not None or attempt.is_refused:
        record.levelno = logging.WARNING
        record.levelname = logging.getLevelName(logging.WARNING)
    return True


got_request_exception.connect(_record_exception, dispatch_uid="litefs_django")
