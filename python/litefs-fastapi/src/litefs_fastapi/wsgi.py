"""Middleware for WSGI. It provides read-your-writes, and answers 503 while the node cannot serve.

In Flask, use `app.wsgi_app = LitefsWsgiMiddleware(app.wsgi_app, litefs)`.

`__call__` takes a request through these stages:

1. With LiteFS as the engine, only the primary writes. A replica therefore forwards or refuses a
   request that is expected to write (`rules.concern`). `rules.before` decides between `Forward`
   and `Answer`, which is our own response.
2. A cookie or a header may bring a *token*, the transaction id (*position*) of each database that
   the client has written. `cookie.reach` waits until this node has those transactions.
3. `_serve` runs the application, and adds a new token to the response of a request that wrote.
4. A reading request has no write lock, so another writer may change what it read before it writes
   after all. If it is marked as idempotent, `_serve` then runs once more, with the lock.
"""

from __future__ import annotations

import http
import logging
import os
from collections.abc import Callable, Iterable
from typing import Any

from litefs_py import NodeDown, Token, WaitTimeout
from litefs_py.framework import cookie, forwarding, writes
from litefs_py.framework.forwarding import Answer, Forward, Hop

from litefs_fastapi import failures
from litefs_fastapi.cookies import Cookies
from litefs_fastapi.mode import reading_while

log = logging.getLogger("litefs_fastapi")

Start = Callable[..., Any]


class LitefsWsgiMiddleware:
    """The cookie covers writes before the response begins, but not those of a generator that runs later."""

    def __init__(self, app: Callable[..., Iterable[bytes]], litefs: Any) -> None:
        self.app = app
        self.litefs = litefs
        self.cookies = Cookies(litefs.settings)
        self.rules: forwarding.Rules = litefs.settings.rules
        self._routes = writes.WritingRoutes()

    def __call__(self, environ: dict[str, Any], start_response: Start) -> Iterable[bytes]:
        """Handles one request."""
        mount = self.litefs.mount
        method = environ["REQUEST_METHOD"]
        path = self._path(environ)
        if self.rules.concern(method, path):
            step = self.rules.before(forwarding.of_environ(environ), mount.primary())
            if step is not None:
                return self._forward_or_answer(step, environ, start_response)
        token = self.cookies.read(
            environ.get("HTTP_COOKIE", ""), environ.get("HTTP_LITEFS_POSITION", "")
        )
        try:
            token = cookie.reach(mount, token, self.litefs.settings.wait_timeout)
        except (NodeDown, WaitTimeout) as error:
            return _answer(environ, start_response, self.rules.failed(error))
        # The application may change the environment, and a second run needs the original.
        kept = dict(environ)
        answer = self._serve(environ, start_response, token)
        if answer is None:
            # The request runs again, with the write lock from the start.
            environ.clear()
            environ.update(kept)
            answer = self._serve(environ, start_response, token, again=True)
        # The second run never returns None, so the empty list only satisfies the type checker.
        return answer if answer is not None else []

    def _serve(
        self, environ: dict[str, Any], start_response: Start, token: Token, again: bool = False
    ) -> Iterable[bytes] | None:
        """Runs the application. Returns the response's body, or None if it has to run again.

        A *retryable failure* is an error of the cluster whose transaction has committed nothing.
        The application may raise it, or turn it into its own 500 page. The outcomes are:

        1. There is none, and the application's response or exception passes through.
        2. The response has begun, or the request has committed earlier: the error is raised.
        3. An idempotent reading request was overtaken before its first write: it runs again.
        4. Otherwise it is forwarded to the primary or refused, as `rules.after` decides.
        """
        mount = self.litefs.mount
        method = environ["REQUEST_METHOD"]
        path = self._path(environ)
        write = again or self.rules.is_write(method, path)
        # Whether the server's `start_response` was called, and whether the application returned.
        begun = returned = False
        # The retryable failure, if there is one.
        failure: BaseException | None = None

        def with_position(status: str, headers: list[tuple[str, str]], *rest: Any) -> Any:
            """Replaces `start_response`. Adds the token, or drops a retryable failure's 500."""
            nonlocal begun, failure
            # A generator calls this only after the application has returned. The server has the
            # body by then, so the page can no longer be replaced.
            if not begun and not returned:
                failure = failures.behind_error_page(int(status[:3]), names)
                if failure is not None:
                    # WSGI's `write` function, which here discards the page.
                    return lambda _: None
            begun = True
            secure = environ.get("wsgi.url_scheme") == "https"
            # The present positions of the databases that were written.
            written = cookie.after_writes(mount, names if self.cookies.on else ())
            position = self.cookies.write(written, token, secure)
            return start_response(status, [*headers, *position], *rest)

        # `names`, which `with_position` reads too, is the set of databases that the request writes.
        # It also knows whether the request may have committed, and whether it is idempotent.
        # `_routes` remembers which routes have written, and `only_reads` is a function.
        with (
            writes.watching() as names,
            self._routes.watching(lambda: _route(environ), names, write) as only_reads,
            reading_while(only_reads),
        ):
            try:
                body = self.app(environ, with_position)
            except Exception as error:
                # This returns the retryable failure among the exception's causes, or None.
                failure = failures.safe_to_repeat(error)
                if begun or failure is None or names.committed:
                    raise
            else:
                returned = True
                if failure is None:
                    return body
                # PEP 3333 requires this for the error page that is left out.
                getattr(body, "close", lambda: None)()
                if names.committed:
                    raise failure
        headers = forwarding.of_environ(environ)
        if failures.runs_again(failure, names, headers) and not write:
            return None
        step = self.rules.after(method, path, headers, failure, names.is_idempotent)
        return self._forward_or_answer(step, environ, start_response)

    def _path(self, environ: dict[str, Any]) -> str:
        root = _decoded(environ.get("SCRIPT_NAME", ""))
        return self.rules.path_of(root + _decoded(environ.get("PATH_INFO", "")), root)

    def _forward_or_answer(
        self, step: Forward | Answer, environ: dict[str, Any], start_response: Start
    ) -> Iterable[bytes]:
        """Sends our own answer, or forwards the request and streams the primary's response."""
        if isinstance(step, Answer):
            return _answer(environ, start_response, step)
        headers = forwarding.of_environ(environ)
        # A chunked body has no length. It can be read only if the server signals its end.
        endless = bool(environ.get("wsgi.input_terminated"))
        length = forwarding.announced(headers, endless) if step.body else 0
        hop = Hop(
            os.uname().nodename, environ.get("REMOTE_ADDR"), environ.get("wsgi.url_scheme", "http")
        )
        request = forwarding.Outgoing(
            step.url, forwarding.target_of_environ(environ), environ["REQUEST_METHOD"], forwarding.outward(headers, hop),
            length, self.litefs.settings.forward_timeout,
        )  # fmt: skip
        try:
            answer = forwarding.send(request, forwarding.pieces(environ["wsgi.input"], length))
        except forwarding.NotSent as error:
            refusal = self.rules.unavailable(f"cannot reach the primary: {error}")
            return _answer(environ, start_response, refusal)
        except forwarding.NoAnswer as error:
            log.error("%s: no answer from the primary: %s", environ.get("PATH_INFO"), error)
            return _answer(environ, start_response, forwarding.no_answer())
        start_response(_status(answer.status), _text(answer.headers))
        return answer


def _route(environ: dict[str, Any]) -> str:
    """Returns the pattern of the request's URL, which Flask keeps in Werkzeug's request. Otherwise the path has to do."""
    rule = getattr(environ.get("werkzeug.request"), "url_rule", None)
    return str(rule or environ.get("PATH_INFO", ""))


def _decoded(path: str) -> str:
    """Decodes a path, whose bytes PEP 3333 passes as Latin-1."""
    return path.encode("latin-1", "replace").decode("utf-8", "replace")


def _answer(environ: dict[str, Any], start_response: Start, answer: Answer) -> list[bytes]:
    if answer.reason:
        log.warning("%r: answered %d: %s", environ.get("PATH_INFO"), answer.status, answer.reason)
    start_response(_status(answer.status), _text(answer.headers))
    return [answer.text]


def _status(code: int) -> str:
    try:
        return f"{code} {http.HTTPStatus(code).phrase}"
    except ValueError:
        return f"{code} Unknown"


def _text(headers: forwarding.Headers) -> list[tuple[str, str]]:
    return [(name.decode("latin-1").title(), value.decode("latin-1")) for name, value in headers]
