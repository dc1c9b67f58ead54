"""Forwards a request to the application on the primary's machine, and streams both bodies.

It uses httpx's transports directly, with one connection per request. That way no cookie leaks between users, and no
request is sent on a connection that the peer is about to close. A request is never sent twice.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache

import httpx

from litefs_py.adapters.http.wire import bounded, unreached
from litefs_py.usecases.forwarding import Headers, inward

_PIECE = 65536
# Connections are not reused.
_LIMITS = httpx.Limits(max_connections=1, max_keepalive_connections=0)


class NotSent(Exception):
    """The connection could not be made. Nothing was sent, so a retry is safe."""


class NoAnswer(Exception):
    """The request was sent at least in part, but got no response. It may have been executed."""


@dataclass(frozen=True)
class Outgoing:
    """A request to forward. `length` is the size of its body, or None if that is unknown."""

    url: str
    target: bytes
    method: str
    headers: Headers
    length: int | None
    seconds: float


class Incoming:
    """A response with a streamed body. It must be closed even if it is not read."""

    def __init__(self, response: httpx.Response, transport: httpx.HTTPTransport) -> None:
        self.status = response.status_code
        self.headers = inward(response.headers.raw)
        self._response = response
        self._transport = transport

    def __iter__(self) -> Iterator[bytes]:
        assert isinstance(self._response.stream, httpx.SyncByteStream)
        try:
            yield from self._response.stream
        finally:
            self.close()

    def close(self) -> None:
        """Closes the connection."""
        self._response.close()
        self._transport.close()


class AsyncIncoming:
    """Like `Incoming`, for asyncio."""

    def __init__(self, response: httpx.Response, transport: httpx.AsyncHTTPTransport) -> None:
        self.status = response.status_code
        self.headers = inward(response.headers.raw)
        self._response = response
        self._transport = transport

    async def __aiter__(self) -> AsyncGenerator[bytes, None]:
        assert isinstance(self._response.stream, httpx.AsyncByteStream)
        try:
            async for piece in self._response.stream:
                yield piece
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        """Closes the connection."""
        await self._response.aclose()
        await self._transport.aclose()


def pieces(file: object, length: int | None) -> Iterator[bytes]:
    """Yields chunks from an object with `read`, up to `length` bytes or, with None, until it ends."""
    left = length
    while left is None or left > 0:
        size = _PIECE if left is None else min(_PIECE, left)
        piece: bytes = file.read(size)  # type: ignore[attr-defined]
        if not piece:
            return
        left = None if left is None else left - len(piece)
        yield piece


def send(request: Outgoing, body: Iterable[bytes]) -> Incoming:
    """Sends the request and returns the response. Raises `NotSent` or `NoAnswer`."""
    transport = httpx.HTTPTransport(verify=_tls(request.url), limits=_LIMITS)
    answer = None
    try:
        with _translated_errors(request):
            answer = transport.handle_request(_httpx_request(request, _Body(body)))
    finally:
        if answer is None:
            transport.close()
    return Incoming(answer, transport)


async def send_async(request: Outgoing, body: AsyncIterator[bytes]) -> AsyncIncoming:
    """Like `send`, for asyncio."""
    transport = httpx.AsyncHTTPTransport(verify=_tls(request.url), limits=_LIMITS)
    answer = None
    try:
        with _translated_errors(request):
            answer = await transport.handle_async_request(_httpx_request(request, _AsyncBody(body)))
    finally:
        if answer is None:
            await transport.aclose()
    return AsyncIncoming(answer, transport)


@contextmanager
def _translated_errors(request: Outgoing) -> Iterator[None]:
    try:
        yield
    except (httpx.TransportError, httpx.InvalidURL) as error:
        attempt = unreached(error, request.url)
        raise (NoAnswer if attempt.sent else NotSent)(attempt.why) from error


class _Body(httpx.SyncByteStream):
    def __init__(self, body: Iterable[bytes]) -> None:
        self._body = body

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._body)


class _AsyncBody(httpx.AsyncByteStream):
    def __init__(self, body: AsyncIterator[bytes]) -> None:
        self._body = body

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._body


def _httpx_request(
    request: Outgoing, stream: httpx.SyncByteStream | httpx.AsyncByteStream
) -> httpx.Request:
    url = httpx.URL(request.url)
    headers = list(request.headers)
    if not any(name == b"host" for name, _ in headers):
        headers.insert(0, (b"host", url.netloc))
    if request.length is None:
        headers.append((b"transfer-encoding", b"chunked"))
    elif request.length or request.method not in ("GET", "HEAD", "OPTIONS"):
        headers.append((b"content-length", str(request.length).encode()))
    return httpx.Request(
        request.method,
        url.copy_with(raw_path=request.target),
        headers=headers,
        stream=stream,
        extensions=bounded(request.seconds),
    )


def _tls(url: str) -> ssl.SSLContext | bool:
    """Loads certificates only for https, because that takes longer than the rest of the request."""
    return _context() if url.startswith("https") else False


@lru_cache(maxsize=1)
def _context() -> ssl.SSLContext:
    return httpx.create_ssl_context()
