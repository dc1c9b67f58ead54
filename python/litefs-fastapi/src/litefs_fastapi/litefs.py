"""`Litefs`, the entry point for an application."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

from litefs_py import AsyncClient, Mount, Token
from litefs_py.framework import AppSettings, writes
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from litefs_fastapi import sqlalchemy
from litefs_fastapi.asgi import LitefsMiddleware
from litefs_fastapi.cookies import Cookies
from litefs_fastapi.options import LitefsEngineOptions, Settings

if TYPE_CHECKING:
    from fastapi import APIRouter
    from typing_extensions import Unpack


class Litefs:
    """Create one per application. Pass settings as arguments, or use `Litefs.from_environment()`."""

    def __init__(self, settings: AppSettings | None = None, **given: Unpack[Settings]) -> None:
        """Raises `SettingsError` that names the setting."""
        if settings is not None and given:
            raise TypeError("pass either a settings object or keyword arguments, not both")
        self.settings = settings or AppSettings.parse(given)
        self._engines: list[Engine | AsyncEngine] = []

    @classmethod
    def from_environment(cls) -> Litefs:
        """Reads the settings from the `LITEFS_…` environment variables."""
        return cls(AppSettings.from_environment())

    @cached_property
    def mount(self) -> Mount:
        """The mount of this machine's node; with `dev` its node is started."""
        return self.settings.open_mount()

    @cached_property
    def client(self) -> AsyncClient:
        """A client of the node's HTTP API."""
        return AsyncClient(self.mount.api, token_file=self.settings.token_file)

    # Engines

    def create_engine(self, name: str, **options: Unpack[LitefsEngineOptions]) -> Engine:
        """A SQLAlchemy engine for a database; SQLModel takes it too."""
        engine = sqlalchemy.create_engine(self.mount, name, **self._with_settings(options))
        self._engines.append(engine)
        return engine

    def create_async_engine(self, name: str, **options: Unpack[LitefsEngineOptions]) -> AsyncEngine:
        """Like `create_engine`, but asynchronous."""
        engine = sqlalchemy.create_async_engine(self.mount, name, **self._with_settings(options))
        self._engines.append(engine)
        return engine

    def _with_settings(self, options: LitefsEngineOptions) -> LitefsEngineOptions:
        settings = self.settings
        found: LitefsEngineOptions = {
            "busy_timeout": settings.busy_timeout,
            "synchronous": settings.synchronous,
            "query_only": settings.query_only,
        }
        found.update(options)
        return found

    # FastAPI

    @asynccontextmanager
    async def lifespan(self, app: Any) -> AsyncIterator[None]:
        """`FastAPI(lifespan=litefs.lifespan)`: closes engines and clients at the end."""
        # With `dev` a node has to start first.
        await asyncio.to_thread(lambda: self.mount)
        try:
            yield
        finally:
            for engine in self._engines:
                if isinstance(engine, AsyncEngine):
                    await engine.dispose()
                else:
                    engine.dispose()
            if "client" in self.__dict__:
                await self.client.close()
            self.mount.client.close()

    def install(self, app: Any, health: str = "/health") -> None:
        """Adds the middleware, and the health checks under `health`. Raises `SettingsError` if the secret is missing."""
        # Starlette creates the middleware only at the first request, which is too late to report a missing secret.
        Cookies(self.settings)
        app.add_middleware(LitefsMiddleware, litefs=self)
        app.include_router(self.router, prefix=health)

    @cached_property
    def router(self) -> APIRouter:
        """Health checks for load balancers: 200 or 503, as the node's own."""
        # SQLAlchemy and WSGI applications do not have FastAPI.
        from litefs_fastapi.health import health_router

        return health_router(lambda: self.client, self.settings.enabled)

    # Dependencies

    async def barrier(self) -> None:
        """`Depends(litefs.barrier)`: what follows sees all that was committed, anywhere, before the request."""
        if self.settings.enabled:
            await self.client.barrier()

    def idempotent(self) -> None:
        """`Depends(litefs.idempotent)`, or a call at the start of a view: the middleware may run this request twice.

        It does so if a GET loses the race for its first write, or writes on a replica of LiteFS.
        """
        writes.mark_idempotent()

    def token(self, *names: str) -> Token:
        """Returns a token with this node's positions, for which another node can wait with `mount.wait`."""
        return self.mount.token(*names)
