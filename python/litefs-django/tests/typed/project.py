"""Only mypy reads this file. The marked lines must be errors (`warn_unused_ignores`), and the others must not."""

from django.http import HttpRequest, HttpResponse
from litefs_django.consistency import barrier, idempotent, read_your_writes
from litefs_django.middleware import LitefsMiddleware


@idempotent
@barrier
def view(request: HttpRequest) -> HttpResponse:
    with read_your_writes("app.db:1f") as seen:
        seen.tokn  # type: ignore[attr-defined]  # noqa: B018
    return HttpResponse(str(seen.token))


view("not a request")  # type: ignore[arg-type]
LitefsMiddleware(view)("not a request")  # type: ignore[arg-type]
