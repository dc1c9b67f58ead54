"""What the middleware knows about its current attempt at a request."""

from __future__ import annotations

from dataclasses import dataclass, field

from django.http import HttpRequest
from litefs_py.framework.writes import Written

_ATTRIBUTE = "_litefs_attempt"


@dataclass
class Attempt:
    """`error` is a failure after which the request may be repeated. `is_refused` marks any other 503 of ours."""

    written: Written = field(default_factory=Written)
    error: BaseException | None = None
    is_refused: bool = False


def begin_attempt(request: HttpRequest, written: Written) -> Attempt:
    """Replaces the request's attempt with a new one."""
    attempt = vars(request)[_ATTRIBUTE] = Attempt(written)
    return attempt


def attempt_of(request: HttpRequest) -> Attempt:
    """Returns the request's attempt, which is empty if the middleware has not begun one."""
    attempt: Attempt | None = vars(request).get(_ATTRIBUTE)
    return attempt or begin_attempt(request, Written())
