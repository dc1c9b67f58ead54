"""The asynchronous client. Generated from `client.py` by tools/async_client.py."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import AsyncGenerator, Iterable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

import httpx

from litefs_py.adapters.http import calls, wire
from litefs_py.adapters.http.client import DEFAULT_ENDPOINT
from litefs_py.adapters.http.subscription import Subscription
from litefs_py.domain.errors import QuorumLost, Unavailable, WaitTimeout
from litefs_py.domain.event import Event
from litefs_py.domain.position import Position, Token
from litefs_py.domain.status import (
    Application,
    Backup,
    Checked,
    Database,
    Health,
    Status,
    Switchover,
)
from litefs_py.usecases.endpoints import Answer, Call, Endpoints, Reach, Unreached
from litefs_py.usecases.waiting import wait_plan

T = TypeVar("T")


class AsyncClient:
    """A client of the HTTP API. The first endpoint is *this node*, and the others are fallbacks.

    `timeout` is the time in seconds for an answer, across all endpoints.
    Use it from one event loop at a time. A forked child opens its own connections.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = DEFAULT_ENDPOINT,
        *,
        timeout: float = 5.0,
        token: str | None = None,
        token_file: str | Path | None = None,
        tls: ssl.SSLContext | bool = True,
    ) -> None:
        names = [endpoints] if isinstance(endpoints, str) else list(endpoints)
        self._endpoints = [wire.Endpoint.parse(name) for name in names]
        if not self._endpoints:
            raise ValueError("at least one endpoint is required")
        self._plan = Endpoints(len(self._endpoints))
        self._timeout = timeout
        self._tls = tls
        # The API's bearer token. In `token` and `wait`, a token is a set of database positions.
        self._token = wire.token_of(token, token_file)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = os.getpid()
        self._transports: dict[int, httpx.AsyncHTTPTransport] = {}

    # This node

    async def health(self, check: str = "readiness", *, lag: str | None = None) -> Health:
        """Runs a health check of this node, such as `primary`, `replica` (with `lag`) or `readiness`."""
        return await self.ask(calls.health(check, lag))

    async def databases(self, *names: str) -> list[Database]:
        """The databases as this node has applied them: those with these names, or all."""
        return await self.ask(calls.databases(*names))

    async def node_status(self) -> Status:
        """Returns this node's status. Raises `NodeDown` if it does not answer, even if another endpoint would."""
        return await self.ask(calls.status(Reach.THIS_NODE))

    async def barrier(self, timeout: float = 10.0) -> int:
        """Waits until this node shows all that was committed, anywhere, before now.

        Returns the index of the log entry up to which everything is visible.
        """
        try:
            return await self.ask(calls.barrier(timeout))
        except Unavailable as error:
            status = await self.node_status()
            if not status.can_write:
                raise QuorumLost(f"barrier on {status.name}: {error.message}") from error
            raise WaitTimeout(f"barrier on {status.name}: {error.message}") from error

    async def position(self, database: str) -> Position | None:
        """Returns this node's position in a database, or None if it does not have the database."""
        found = [d.position for d in await self.databases(database)]
        return found[0] if found else None

    async def token(self, *names: str) -> Token:
        """Returns a token with this node's positions in the named databases, or in all of them."""
        return Token({d.name: d.position.txid for d in await self.databases(*names)})

    async def wait(self, token: Mapping[str, int] | str, timeout: float = 10.0) -> None:
        """Waits until this node has reached the token, or raises `WaitTimeout`."""
        # The plan yields (databases to look up, seconds to pause first), and gets their positions.
        plan = wait_plan(token, timeout, time.monotonic)
        look = next(plan)
        while True:
            await asyncio.sleep(look[1])
            positions = {d.name: d.position for d in await self.databases(*look[0])}
            try:
                look = plan.send(positions)
            except StopIteration:
                return

    # The cluster

    async def status(self) -> Status:
        """The cluster, as the first node that answers sees it."""
        return await self.ask(calls.status())

    async def switchover(self, to: str | None = None, timeout: float = 10.0) -> Switchover:
        """Hands the leadership over without failing transactions. Needs the token or the Unix socket."""
        try:
            return await self.ask(calls.switchover(to, timeout))
        except Unavailable as error:
            raise QuorumLost(f"switchover: {error.message}") from error

    async def check(self, database: str, timeout: float = 10.0) -> Checked:
        """Reads a database byte by byte on every node. Needs the token, or the Unix socket."""
        return await self.ask(calls.check(database, timeout))

    async def backup(self, timeout: float = 60.0) -> list[Backup]:
        """Waits until the backup has all that is committed. Needs the token, or the Unix socket."""
        return await self.ask(calls.backup(timeout))

    async def history(self) -> list[dict[str, Any]]:
        """Returns the changes of leader with their times and causes, oldest first."""
        return await self.ask(calls.history())

    async def events(
        self,
        databases: str | Iterable[str] = (),
        *,
        types: str | Iterable[str] = (),
        after: int | Position | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Yields events forever, starting with the current state or after the event ID `after`.

        Names in `databases` may contain the wildcard `*`. With one database, `after` may also be a position in it. If a
        node fails, the stream resumes at any endpoint without losing events. `NodeDown` is raised only if no endpoint
        answers at the start.
        """
        subscription = Subscription(self._endpoints, self._token, databases, types, after)
        while True:
            endpoint, pause_seconds = subscription.next_try()
            await asyncio.sleep(pause_seconds)
            # Whether nothing listens at the endpoint's Unix socket.
            if subscription.is_refused():
                continue
            try:
                # A stream gets its own connection, so that it does not exhaust the pool of other requests.
                async with wire.async_transport(endpoint, self._tls) as own:
                    response = await own.handle_async_request(subscription.request())
                    if response.status_code != httpx.codes.OK:
                        subscription.note_refusal(wire.answer(response, await response.aread()))
                        continue
                    async for chunk in response.aiter_bytes():
                        for event in subscription.read(chunk):
                            yield event
            except (httpx.TransportError, OSError) as error:
                subscription.note_error(error)

    # Applications. All but the first need the token, or the Unix socket.

    async def applications(self) -> list[Application]:
        """The applications of `litefs-py run`, and where they run."""
        return await self.ask(calls.applications())

    async def move_application(
        self, name: str, to: str | None = None, timeout: float = 60.0
    ) -> Application:
        """Moves an application. Returns its status when it runs again, has failed, or the timeout expires."""
        return await self.ask(calls.steer_application(name, "move", {"to": to}, timeout))

    async def stop_application(self, name: str, timeout: float = 60.0) -> Application:
        """Stops an application until it is started. Returns its status when it has stopped, or the timeout expires."""
        return await self.ask(calls.steer_application(name, "stop", None, timeout))

    async def start_application(
        self, name: str, *, reset_version: bool = False, timeout: float = 60.0
    ) -> Application:
        """Starts an application that was stopped or has failed. `reset_version` allows an older version."""
        body = {"reset_version": reset_version}
        return await self.ask(calls.steer_application(name, "start", body, timeout))

    async def forget_application(self, name: str) -> None:
        """Removes an application whose guards (`litefs-py run`) were stopped. Its files stay."""
        return await self.ask(calls.forget_application(name))

    async def drain(self, node: str, timeout: float = 60.0) -> list[Application]:
        """Moves all applications and the leadership off a machine, for maintenance."""
        return await self.ask(calls.drain(node, True, timeout))

    async def undrain(self, node: str, timeout: float = 60.0) -> list[Application]:
        """Lets a drained machine run applications again."""
        return await self.ask(calls.drain(node, False, timeout))

    # Transport

    async def ask(self, call: Call[T]) -> T:
        """Sends a request of `litefs_py.adapters.http.calls`, and returns its parsed answer."""
        # The plan yields each attempt (an endpoint and a timeout), and gets its outcome. It returns
        # the answer that counts.
        plan = self._plan.plan(call.reach, self._timeout + call.extra_timeout, time.monotonic)
        turn = next(plan)
        while True:
            try:
                turn = plan.send(await self._send(call, turn))
            except StopIteration as over:
                return call.read(over.value)

    async def _send(self, call: Call[Any], turn: Any) -> Answer | Unreached:
        endpoint = self._endpoints[turn.endpoint]
        # This probes a Unix socket first, because httpx would leak its socket if that refuses.
        if refused := wire.nobody_there(endpoint):
            return refused
        request = wire.request(call, endpoint, self._token, turn)
        try:
            response = await self._transport(turn.endpoint).handle_async_request(request)
            try:
                return wire.answer(response, await response.aread())
            finally:
                await response.aclose()
        except (httpx.TransportError, OSError) as error:
            return wire.unreached(error, endpoint)

    def _transport(self, number: int) -> httpx.AsyncHTTPTransport:
        loop = asyncio.get_running_loop()
        if self._loop is not loop or self._process != os.getpid():
            # Connections belong to the loop, and to the process, that made them.
            self._transports = {}
            self._loop = loop
            self._process = os.getpid()
        if number not in self._transports:
            self._transports[number] = wire.async_transport(self._endpoints[number], self._tls)
        return self._transports[number]

    async def close(self) -> None:
        """Closes the connections. The next request opens new ones."""
        transports, self._transports = self._transports, {}
        for transport in transports.values():
            await transport.aclose()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()
