"""The requests of the HTTP API. Each function describes one request and how to parse its answer."""

from __future__ import annotations

import math
from typing import Any
from urllib.parse import quote

from litefs_py.adapters.http import decode
from litefs_py.domain.status import (
    Application,
    Backup,
    Checked,
    Database,
    Health,
    Imported,
    Status,
    Switchover,
)
from litefs_py.usecases.endpoints import Answer, Call, Reach

HEALTH_CHECKS = ("primary", "replica", "read-only", "health", "liveness", "readiness")


def status(reach: Reach = Reach.ANY_NODE) -> Call[Status]:
    """GET /cluster."""
    return Call("GET", "/cluster", decode.status, reach)


def databases(*names: str) -> Call[list[Database]]:
    """GET /databases, of the first endpoint. The node leaves the others out only for a single name, and may ignore that."""

    def named(answer: Answer) -> list[Database]:
        return [one for one in decode.databases(answer) if not names or one.name in names]

    query = {"name": names[0]} if len(names) == 1 else {}
    return Call("GET", "/databases", named, Reach.THIS_NODE, query)


def health(check: str, lag: str | None) -> Call[Health]:
    """One of the health checks, of the first endpoint."""
    if check not in HEALTH_CHECKS:
        raise ValueError(
            f"there is no health check {check!r}; the checks are {', '.join(HEALTH_CHECKS)}"
        )
    query = {} if lag is None else {"lag": lag}
    return Call("GET", f"/{check}", decode.health, Reach.THIS_NODE, query)


def barrier(seconds: float) -> Call[int]:
    """POST /barrier, on the first endpoint."""
    query = {"timeout": duration(seconds)}
    return Call("POST", "/barrier", decode.barrier, Reach.THIS_NODE, query, extra_timeout=seconds)


def switchover(to: str | None, seconds: float) -> Call[Switchover]:
    """POST /switchover."""
    query = {"timeout": duration(seconds)}
    body = {} if to is None else {"to": to}
    reach = Reach.ANY_NODE_ONCE
    return Call("POST", "/switchover", decode.switchover, reach, query, body, extra_timeout=seconds)


def check(database: str, seconds: float) -> Call[Checked]:
    """POST /check."""
    query = {"timeout": duration(seconds)}
    body = {"database": database}
    return Call("POST", "/check", decode.check, Reach.ANY_NODE, query, body, extra_timeout=seconds)


def backup(seconds: float) -> Call[list[Backup]]:
    """POST /backup."""
    query = {"timeout": duration(seconds)}
    return Call("POST", "/backup", decode.backups, Reach.ANY_NODE, query, extra_timeout=seconds)


def applications() -> Call[list[Application]]:
    """GET /applications."""
    return Call("GET", "/applications", decode.applications)


def steer_application(
    name: str, verb: str, body: dict[str, Any] | None, seconds: float
) -> Call[Application]:
    """POST /applications/NAME/move, /stop or /start."""
    path = f"/applications/{quote(name, safe='')}/{verb}"
    query = {"timeout": duration(seconds)}
    reach = Reach.ANY_NODE_ONCE
    return Call("POST", path, decode.application, reach, query, body, extra_timeout=seconds)


def forget_application(name: str) -> Call[None]:
    """DELETE /applications/NAME."""
    path = f"/applications/{quote(name, safe='')}"
    return Call("DELETE", path, decode.anything, Reach.ANY_NODE_ONCE)


def drain(member: str, is_drained: bool, seconds: float) -> Call[list[Application]]:
    """POST or DELETE /members/NAME/drain."""
    path = f"/members/{quote(member, safe='')}/drain"
    query = {"timeout": duration(seconds)}
    method = "POST" if is_drained else "DELETE"
    return Call(
        method, path, decode.applications, Reach.ANY_NODE_ONCE, query, extra_timeout=seconds
    )


def history() -> Call[list[dict[str, Any]]]:
    """GET /history."""
    return Call("GET", "/history", decode.anything)


def config() -> Call[dict[str, Any]]:
    """GET /config, of the first endpoint."""
    return Call("GET", "/config", decode.anything, Reach.THIS_NODE)


def begin_import(name: str, size: int, sha256: str) -> Call[dict[str, Any]]:
    """POST /databases/NAME/import."""
    body = {"bytes": size, "sha256": sha256}
    path = f"/databases/{quote(name, safe='')}/import"
    return Call("POST", path, decode.anything, Reach.THIS_NODE, body=body)


def import_piece(name: str, upload: str, offset: int, piece: bytes) -> Call[dict[str, Any]]:
    """PUT /databases/NAME/import/UPLOAD."""
    path = f"/databases/{quote(name, safe='')}/import/{quote(upload, safe='')}"
    query = {"offset": str(offset)}
    return Call(
        "PUT", path, decode.anything, Reach.THIS_NODE, query, content=piece, extra_timeout=20
    )


def finish_import(name: str, upload: str, seconds: float) -> Call[dict[str, Any]]:
    """POST /databases/NAME/import/UPLOAD, which answers 200 when the import is complete and 202 until then."""
    path = f"/databases/{quote(name, safe='')}/import/{quote(upload, safe='')}"
    query = {"timeout": duration(seconds)}
    return Call("POST", path, decode.anything, Reach.THIS_NODE, query, extra_timeout=seconds)


def imported(body: dict[str, Any]) -> Imported:
    """Parses the answer of a completed import."""
    return Imported(**{**body, "position": decode._position(body["position"])})


def duration(seconds: float) -> str:
    """Formats a duration for a node, which accepts at most one minute."""
    return f"{max(1, math.ceil(min(seconds, 60.0) * 1000))}ms"
