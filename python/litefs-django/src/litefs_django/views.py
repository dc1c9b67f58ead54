"""Health checks for load balancers. They pass only if both the application and the node work."""

from __future__ import annotations

import logging

from django.db import connections, transaction
from django.http import Http404, HttpRequest, JsonResponse
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe
from litefs_py import LitefsError
from litefs_py.framework import HEALTH_CHECKS

from litefs_django import conf
from litefs_django.attempt import attempt_of

log = logging.getLogger("litefs_django")


@never_cache
@require_safe
def health(request: HttpRequest, check: str = "readiness") -> JsonResponse:
    """Answers 200 or 503, like the node's own check of that name."""
    if check not in HEALTH_CHECKS:
        raise Http404
    if not conf.litefs().enabled:
        return JsonResponse({"state": "no node", "role": "primary"})
    try:
        found = conf.mount().client.health(check, lag=request.GET.get("lag"))
    except LitefsError as error:
        _log_failure(request, check, str(error))
        return JsonResponse({"state": "down", "reason": type(error).__name__}, status=503)
    if not found.ok:
        _log_failure(request, check, found.reason or f"the node's role is {found.role}")
    body = {
        "state": found.state,
        "role": found.role,
        "lag_ms": found.lag_ms,
        "reason": found.reason,
    }
    return JsonResponse(body, status=200 if found.ok else 503)


def _log_failure(request: HttpRequest, check: str, reason: str) -> None:
    attempt_of(request).is_refused = True
    log.warning("the health check %s answered 503: %s", check, reason)


# With ATOMIC_REQUESTS, each probe would otherwise begin a transaction.
for _alias in connections:
    health = transaction.non_atomic_requests(_alias)(health)
