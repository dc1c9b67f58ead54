"""The middleware invites a retry only if the whole request has committed nothing."""

import asyncio
import sys
from contextlib import suppress
from types import ModuleType

import pytest
from django.db import transaction
from django.test import AsyncClient, Client
from django.test.utils import override_settings
from django.urls import path
from litefs_django import errors
from litefs_django.consistency import idempotent, read_your_writes

ORDER = "INSERT INTO orders VALUES (1)"


def post(view, *middleware, awaited=False):
    urls = ModuleType("urls")
    urls.urlpatterns = [path("", transaction.non_atomic_requests(view))]
    middleware = ["litefs_django.middleware.LitefsMiddleware", *middleware]
    with override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware, DEBUG=False):
        response = (AsyncClient if awaited else Client)(raise_request_exception=False).post("/")
        response = asyncio.run(response) if awaited else response
    assert response.has_header("Retry-After") == (response.status_code == 503)
    return response.status_code


@pytest.mark.parametrize("awaited", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("earlier", "status"),
    [
        ("SELECT 1", 503),
        (ORDER, 500),
        (f"{ORDER} RETURNING x", 500),
        ("CREATE TABLE more(x)", 500),
        (f"BEGIN; {ORDER}; COMMIT", 500),
        (f"SAVEPOINT a; {ORDER}; RELEASE a", 500),
        (f"BEGIN; SAVEPOINT a; {ORDER}; RELEASE a; ROLLBACK; BEGIN; COMMIT", 503),
    ],
)
def test_a_write_fails_after_other_statements(database, refuse, earlier, status, awaited):
    def view(request):
        for statement in earlier.split(";"):
            database.cursor().execute(statement).fetchall()
        refuse(database.connection, "INSERT")
        database.cursor().execute(ORDER)

    assert post(view, awaited=awaited) == status


@pytest.mark.parametrize(("commits", "status"), [(0, 503), (1, 500)])
def test_a_commit_fails(database, refuse, commits, status):
    def view(request):
        for _ in range(commits):
            with read_your_writes(), transaction.atomic():
                database.cursor().execute(ORDER)
        with transaction.atomic():
            database.cursor().execute(ORDER)
            refuse(database.connection, "COMMIT")

    assert post(view) == status
    database.close()
    assert database.cursor().execute("SELECT count(*) FROM orders").fetchone() == (commits,)
    assert post(idempotent(view)) == 503


def test_an_unknown_outcome_counts_even_if_the_view_ignores_it(database, refuse):
    def view(request):
        refuse(database.connection, "INSERT", errors.CommitOutcomeUnknown)
        with suppress(errors.CommitOutcomeUnknown):
            database.cursor().execute(ORDER)
        raise errors.NodeDown("gone")

    assert post(view) == 500


def test_other_middleware_commits_after_the_view_has_failed(database, monkeypatch):
    def view(request):
        raise errors.QuorumLost("there is no leader")

    def audit(get_response, request):
        response = get_response(request)
        database.cursor().execute(ORDER)
        return response

    module = ModuleType("audit")
    module.middleware = lambda get_response: lambda request: audit(get_response, request)
    monkeypatch.setitem(sys.modules, "audit", module)
    assert post(view) == 503
    assert post(view, "audit.middleware") == 500
