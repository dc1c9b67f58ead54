"""The health checks of a FastAPI application. This is the only module that needs FastAPI."""

from __future__ import annotations

import logging
from collections.abc import Callable

from fastapi import APIRouter, Request
from fastapi.responses import JSONResponse
from litefs_py import AsyncClient, LitefsError
from litefs_py.framework import HEALTH_CHECKS

log = logging.getLogger("litefs_fastapi")


def health_router(client: Callable[[], AsyncClient], enabled: bool) -> APIRouter:
    """Returns routes that answer 200 or 503, as the node's own checks do."""

    async def health(check: str, request: Request) -> JSONResponse:
        if check not in HEALTH_CHECKS:
            return JSONResponse({"detail": "Not Found"}, 404)
        if not enabled:
            return JSONResponse({"state": "no node", "role": "primary"})
        try:
            found = await client().health(check, lag=request.query_params.get("lag"))
        except LitefsError as error:
            log.warning("the health check %s answered 503: %s", check, error)
            return JSONResponse({"state": "down", "reason": type(error).__name__}, 503)
        if not found.ok:
            reason = found.reason or f"the node's role is {found.role}"
            log.warning("the health check %s answered 503: %s", check, reason)
        body = {
            "state": found.state,
            "role": found.role,
            "lag_ms": found.lag_ms,
            "reason": found.reason,
        }
        return JSONResponse(body, 200 if found.ok else 503)

    router = APIRouter(include_in_schema=False)
    router.add_api_route("/{check}", health, methods=["GET", "HEAD"])
    return router
