"""Follows `GET /events` over any number of connections. The clients do the I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence

import httpx

from litefs_py.adapters.http import decode, wire
from litefs_py.domain.errors import NodeDown
from litefs_py.domain.event import Event
from litefs_py.domain.position import Position
from litefs_py.usecases.endpoints import Answer, Call, Try

# A node sends something every 2 s. One that is silent for this long is frozen or partitioned.
_SILENCE_SECONDS_MAX = 6.0
# The pause after each round over all endpoints.
_PAUSE_SECONDS = 0.25


class Subscription:
    """Tracks the event ID to resume after, and the endpoint to try next."""

    def __init__(
        self,
        endpoints: Sequence[wire.Endpoint],
        token: str | None,
        databases: str | Iterable[str],
        types: str | Iterable[str],
        after: int | Position | None,
    ) -> None:
        self._endpoints = endpoints
        self._token = token
        self._query = tuple(
            (key, value)
            for key, values in (("database", databases), ("type", types))
            for value in ([values] if isinstance(values, str) else values)
        )
        self._after = None if after is None else str(after)
        self._tries = 0
        self._endpoint = endpoints[0]
        # Why each endpoint has failed, until one has answered for the first time.
        self._failures: list[str] | None = []
        self._unread = bytearray()

    def next_try(self) -> tuple[wire.Endpoint, float]:
        """The next endpoint, and the seconds to wait before it is asked."""
        rounds, number = divmod(self._tries, len(self._endpoints))
        if rounds and self._failures is not None:
            raise NodeDown(f"no node answers: {'; '.join(self._failures)}")
        self._tries += 1
        self._endpoint = self._endpoints[number]
        self._unread.clear()
        return self._endpoint, _PAUSE_SECONDS if rounds and not number else 0.0

    def is_refused(self) -> bool:
        """Whether nothing listens at the endpoint's Unix socket."""
        refused = wire.nobody_there(self._endpoint)
        if refused:
            self._note(refused.why)
        return refused is not None

    def request(self) -> httpx.Request:
        """Returns the request for the events after the last one received."""
        call = Call("GET", "/events", decode.anything)
        request = wire.request(call, self._endpoint, self._token, Try(0, _SILENCE_SECONDS_MAX))
        after = () if self._after is None else (("after", self._after),)
        request.url = request.url.copy_merge_params(self._query + after)
        request.headers["accept"] = "text/event-stream"
        return request

    def note_refusal(self, answer: Answer) -> None:
        """Raises the node's error, unless another try may work."""
        if answer.code < httpx.codes.INTERNAL_SERVER_ERROR:
            decode.checked(answer)
        self._note(f"{self._endpoint}: it answered with status {answer.code}")

    def note_error(self, error: Exception) -> None:
        """Records that the connection failed or broke."""
        self._note(wire.unreached(error, self._endpoint).why)

    def _note(self, why: str) -> None:
        if self._failures is not None:
            self._failures.append(why)

    def read(self, chunk: bytes) -> list[Event]:
        """The events that this chunk completes. An empty line ends each (HTML Living Standard, 9.2.6)."""
        self._failures = None
        searched = max(len(self._unread) - 1, 0)
        self._unread += chunk
        end = self._unread.rfind(b"\n\n", searched)
        if end < 0:
            return []
        lines = self._unread[:end].split(b"\n")
        self._unread = self._unread[end + 2 :]
        events = []
        for line in lines:
            if line.startswith(b"id: "):
                self._after = line[4:].decode()
            elif line.startswith(b"data: "):
                events.append(Event.from_json(json.loads(line[6:])))
        return events
