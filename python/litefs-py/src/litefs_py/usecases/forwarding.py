"""Decides which requests a replica forwards to the primary, and with which target and headers.

With `engine: litefs`, only the primary writes. A replica's middleware forwards writing requests to the application on
the primary's machine, or refuses them at once. A request is forwarded at most once, because during a change of roles
two nodes could each take the other for the primary.

An adapter calls `Rules.concern` first. Only if that is true does it look up the primary and call `before`. After a
failure that committed nothing, it calls `after`. The result tells it to forward, to answer, or to serve the request.

The second half, from `Hop` on, builds the forwarded request: `outward` its headers, `announced` the
length of its body, and `target` its path and query. `inward` filters the headers of the response.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from litefs_py.domain.errors import NotPrimaryError

Headers = list[tuple[bytes, bytes]]

# This header names the node that forwarded a request.
HOP = b"litefs-forwarded-by"
# This header names the primary in a refusal.
PRIMARY = "Litefs-Primary"

# A name from the mount becomes part of a URL.
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?")
# The hop-by-hop headers of RFC 9110, 7.6.1, and some legacy ones. This node's server has already answered `Expect`.
_HOP_BY_HOP = {
    b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection", b"te",
    b"trailer", b"trailers", b"transfer-encoding", b"upgrade", b"http2-settings", b"expect",
}  # fmt: skip
# This node's server adds these headers itself.
_SERVER_HEADERS = {b"date", b"server"}
# The characters that stay unescaped in a request target: those of RFC 3986, and `%` for existing escapes.
_TARGET = "/?:@!$&'()*+,;=-._~%[]"
_NOT_FORWARDED = (
    "The request was not forwarded, because its code would run twice. "
    "Add its path to the setting write_paths, or mark it as idempotent"
)


@dataclass(frozen=True)
class Answer:
    """A response that the middleware sends instead of the application. `reason` is for the log, not for the client."""

    status: int
    headers: Headers
    text: bytes
    reason: str = field(default="", compare=False)


@dataclass(frozen=True)
class Forward:
    """The decision to forward a request to `url`. `body` says whether its unread body is sent too."""

    url: str
    body: bool = True


@dataclass(frozen=True)
class Rules:
    """The forwarding settings. `to` is a URL that contains `{name}`, or a URL for each node name."""

    to: str | Mapping[str, str] | None = None
    refuse: bool = False
    safe_methods: frozenset[str] = frozenset({"GET", "HEAD", "OPTIONS"})
    write_paths: tuple[str, ...] = ()
    local_paths: tuple[str, ...] = ()
    retry_after: int = 1
    not_primary_status: int = 503

    def path_of(self, path: str, root: str) -> str:
        """Returns the path to match against the settings. `root` is a prefix that a proxy stripped.

        The settings may spell paths with or without that prefix. So it stays if the whole path
        matches one of them, and is removed otherwise.
        """
        if _beneath(path, (*self.write_paths, *self.local_paths)):
            return path
        return without_root(path, root)

    # Before the application runs

    def is_write(self, method: str, path: str) -> bool:
        """Whether a request may be expected to write."""
        return method not in self.safe_methods or _beneath(path, self.write_paths)

    def concern(self, method: str, path: str) -> bool:
        """Whether the request is expected to write, and a replica would forward or refuse it."""
        on = self.to is not None or self.refuse
        return on and self.is_write(method, path) and not _beneath(path, self.local_paths)

    def before(
        self, headers: Iterable[tuple[bytes, bytes]], primary: str | None
    ) -> Forward | Answer | None:
        """Decides on a request for which `concern` is true. None means that the local application serves it.

        `primary` is the node that this one follows, or None if it follows none.
        """
        if primary is None:
            return None
        url = self._url(primary)
        if url is not None and not has_hopped(headers):
            return Forward(url)
        return self.not_here(primary)

    def of_socket(self, path: str, primary: str | None) -> Answer | None:
        """Returns the refusal for a WebSocket on a writing path, or None. A WebSocket cannot be forwarded."""
        if primary is None or not self.concern("GET", path):
            return None
        return self.not_here(primary)

    # After the application failed

    def after(
        self,
        method: str,
        path: str,
        headers: Iterable[tuple[bytes, bytes]],
        error: BaseException,
        is_idempotent: bool = False,
    ) -> Forward | Answer:
        """Decides on a request that failed with an error in `SAFE_TO_REPEAT`.

        A request with a safe method that turned out to write would run a second time on the primary. So it is
        forwarded only if it `is_idempotent`, and has no body, which was consumed here.
        """
        if isinstance(error, NotPrimaryError):
            headers = list(headers)
            url = self._url(error.primary)
            # Whether it can still be forwarded: no node has done that, and no body was consumed.
            once = not has_hopped(headers) and not has_body(headers)
            if url is not None and once and self._may_run_twice(method, path):
                if is_idempotent:
                    return Forward(url, body=False)
                return self.not_here(error.primary, f"{_describe(error)}. {_NOT_FORWARDED}")
        return self.failed(error)

    def failed(self, error: BaseException) -> Answer:
        """Returns the response for such an error if the request is not forwarded."""
        if isinstance(error, NotPrimaryError):
            return self.not_here(error.primary, _describe(error))
        return self.unavailable(_describe(error))

    # Responses

    def unavailable(self, reason: str = "") -> Answer:
        """Returns 503: nothing was committed, and the request may be retried on another node."""
        text = b"The database is not available at this moment.\n"
        return _answer(503, text, self._retry_after_header(), reason)

    def not_here(self, primary: str | None, reason: str = "") -> Answer:
        """Returns the refusal of a write, with the primary's name in a header."""
        more = self._retry_after_header() if self.not_primary_status == 503 else []
        # The name comes from the mount, so it is validated before it goes into a header.
        if primary is not None and primary.isprintable():
            more.append((PRIMARY.lower().encode(), primary.encode("latin-1", "replace")))
        reason = reason or f"only the primary, {primary}, may write"
        return _answer(self.not_primary_status, b"This node must not write.\n", more, reason)

    def _retry_after_header(self) -> Headers:
        return [(b"retry-after", str(self.retry_after).encode())]

    def _may_run_twice(self, method: str, path: str) -> bool:
        return method in self.safe_methods and not _beneath(path, self.local_paths)

    def _url(self, primary: str | None) -> str | None:
        """Returns the URL of the primary's application, or None if it is unknown."""
        if primary is None or self.to is None:
            return None
        if isinstance(self.to, str):
            return self.to.replace("{name}", primary) if _NAME.fullmatch(primary) else None
        return self.to.get(primary)


def no_answer() -> Answer:
    """Returns 504 rather than 502, which a load balancer might retry, so that the request would run twice."""
    return _answer(
        504, b"The node that writes did not answer; it may have done what was asked.\n", []
    )


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def _answer(status: int, text: bytes, more: Headers, reason: str = "") -> Answer:
    headers = [
        (b"content-type", b"text/plain"),
        (b"content-length", str(len(text)).encode()),
        *more,
        (b"cache-control", b"no-store"),
    ]
    return Answer(status, headers, text, reason)


def _beneath(path: str, places: Iterable[str]) -> bool:
    return any(f"{path}/".startswith(place.rstrip("/") + "/") for place in places)


@dataclass(frozen=True)
class Hop:
    """The node that forwards a request, with the client's address and scheme."""

    node: str
    client: str | None
    scheme: str


def outward(headers: Iterable[tuple[bytes, bytes]], hop: Hop) -> Headers:
    """Returns the headers of a forwarded request.

    `Host` is kept. Hop-by-hop headers are removed, and so is `Content-Length`, which `send` sets.
    """
    found = _lower(headers)
    kept = _end_to_end(found, {b"content-length", b"x-forwarded-for", HOP})
    before = [value for name, value in found if name == b"x-forwarded-for"]
    if hop.client:
        before.append(hop.client.encode("latin-1", "replace"))
    if before:
        kept.append((b"x-forwarded-for", b", ".join(before)))
    names = {name for name, _ in kept}
    # A proxy in front of this node knows the client's scheme better.
    if b"x-forwarded-proto" not in names:
        kept.append((b"x-forwarded-proto", hop.scheme.encode("latin-1", "replace")))
    host = next((value for name, value in kept if name == b"host"), None)
    if b"x-forwarded-host" not in names and host is not None:
        kept.append((b"x-forwarded-host", host))
    kept.append((HOP, hop.node.encode("latin-1", "replace")))
    return kept


def inward(headers: Iterable[tuple[bytes, bytes]]) -> Headers:
    """Returns the response headers to relay to the client, including repeated ones."""
    return _end_to_end(_lower(headers), _SERVER_HEADERS)


def length(headers: Iterable[tuple[bytes, bytes]]) -> int | None:
    """Returns the request's `Content-Length`, if it has a valid one."""
    told = [value for name, value in _lower(headers) if name == b"content-length"]
    return int(told[0]) if told and told[0].isdigit() else None


def is_chunked(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Returns whether the body is sent without a length."""
    return any(name == b"transfer-encoding" for name, _ in _lower(headers))


def announced(headers: Iterable[tuple[bytes, bytes]], endless: bool) -> int | None:
    """Returns how many bytes of the body to forward, or None to read until it ends.

    `endless` says that the server signals the end of the body. Otherwise a request without a length has no body (PEP
    3333).
    """
    headers = list(headers)
    told = length(headers)
    # Only a chunked body with a signalled end gives None. Any other gives the declared length or 0.
    return None if told is None and endless and is_chunked(headers) else told or 0


def has_body(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Returns whether the headers announce a body."""
    return is_chunked(headers) or bool(length(headers))


def has_hopped(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Returns whether another node has already forwarded the request."""
    return any(name == HOP for name, _ in _lower(headers))


def target(path: bytes, query: bytes) -> bytes:
    """Returns the request target, escaped so that it cannot break the request line."""
    whole = path + (b"?" + query if query else b"")
    return quote(whole, safe=_TARGET).encode()


def target_of_scope(scope: Mapping[str, Any]) -> bytes:
    """Returns the original request target of an ASGI scope.

    With `--root-path`, the server prepends the prefix that a proxy stripped. It is removed here, because the primary's
    server prepends it again.
    """
    path = scope.get("raw_path") or quote(scope["path"]).encode()
    # Beneath Starlette's Mount, `root_path` is longer than the server's.
    root = scope.get("app_root_path", scope.get("root_path", ""))
    path = without_root(path.decode("latin-1"), quote(root)).encode("latin-1")
    query = scope.get("query_string", b"")
    # Django's test client has it as text.
    return target(path, query.encode() if isinstance(query, str) else query)


def target_of_environ(environ: Mapping[str, Any]) -> bytes:
    """Returns the original request target of a WSGI environment. Many servers provide it unchanged."""
    for name in ("RAW_URI", "REQUEST_URI"):
        path, _, query = str(environ.get(name, "")).partition("?")
        if path.startswith("/"):
            return target(path.encode("latin-1", "replace"), query.encode("latin-1", "replace"))
    path = environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")
    query = environ.get("QUERY_STRING", "").encode("latin-1", "replace")
    return target(quote(path.encode("latin-1", "replace")).encode(), query)


def without_root(path: str, root: str) -> str:
    """Removes the prefix `root` from a path that has it."""
    root = root.rstrip("/")
    # If nothing is left after the prefix, the result is "/".
    return path[len(root) :] or "/" if root and f"{path}/".startswith(f"{root}/") else path


def of_environ(environ: Mapping[str, object]) -> Headers:
    """Returns the request headers from the CGI variables of WSGI or Django."""
    found: Headers = []
    for key, value in environ.items():
        if key.startswith("HTTP_"):
            name = key[5:]
        elif key in ("CONTENT_TYPE", "CONTENT_LENGTH") and value:
            name = key
        else:
            continue
        text = str(value).encode("latin-1", "replace")
        found.append((name.replace("_", "-").lower().encode("latin-1", "replace"), text))
    return found


def _lower(headers: Iterable[tuple[bytes, bytes]]) -> Headers:
    return [(name.lower(), value) for name, value in headers]


def _end_to_end(headers: Headers, without: set[bytes]) -> Headers:
    named = {
        word.strip().lower()
        for name, value in headers
        if name == b"connection"
        for word in value.split(b",")
    }
    dropped = _HOP_BY_HOP | named | without
    return [(name, value) for name, value in headers if name not in dropped]
