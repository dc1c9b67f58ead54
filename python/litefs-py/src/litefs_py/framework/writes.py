"""Tracks what a request wrote and committed.

A backend reports with `wrote` and `Commits`, and a middleware collects with `watching`. `WritingRoutes` decides from
that which requests begin with the write lock.
"""

from litefs_py.usecases.routes import WritingRoutes
from litefs_py.usecases.writes import (
    Commits,
    Written,
    committed,
    mark_idempotent,
    raised,
    watching,
    wrote,
)

__all__ = [
    "Commits",
    "WritingRoutes",
    "Written",
    "committed",
    "mark_idempotent",
    "raised",
    "watching",
    "wrote",
]
