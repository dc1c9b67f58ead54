"""The middleware invites a retry only if the whole request has committed nothing. It repeats only idempotent views."""

import sqlite3
import sys
from contextlib import closing, contextmanager, suppress
from types import ModuleType

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.test.utils import override_settings
from django.urls import path
from litefs_django import errors
from litefs_django.consistency import idempotent, read_your_writes
from litefs_django.db.transaction import mode_to_begin

ORDER = "INSERT INTO orders VALUES (1)"


@contextmanager
def site(views, *middleware, awaited=False):
    """Serves the views at their patterns, and yields a function that sends a request."""
    urls = ModuleType("urls")
    urls.urlpatterns = [
        path(at, transaction.non_atomic_requests(view)) for at, view in views.items()
    ]
    middleware = ["litefs_django.middleware.LitefsMiddleware", *middleware]
    client = (AsyncClient if awaited else Client)(raise_request_exception=False)

    async def ask_async(method, url):
        return await client.generic(method, url)

    def ask(method, url):
        # The view then runs in this thread, whose default connection is the test's.
        return async_to_sync(ask_async)(method, url) if awaited else client.generic(method, url)

    with override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware, DEBUG=False):
        yield ask


def post(view, *middleware, awaited=False):
    with site({"": view}, *middleware, awaited=awaited) as ask:
        response = ask("POST", "/")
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


@pytest.mark.parametrize("awaited", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("is_idempotent", "statuses", "runs"),
    [(False, [503, 200], [1, 2]), (True, [200, 200], [1, 1, 2])],
)
def test_a_get_that_is_overtaken_runs_again_only_if_it_is_idempotent(
    database, litefs_mount, is_idempotent, statuses, runs, awaited
):
    """Another writer gets ahead whenever the view does not have the write lock."""
    mails = []

    def confirm(request, number):
        with transaction.atomic():
            database.cursor().execute("SELECT count(*) FROM orders").fetchall()
            mails.append(number)
            other = sqlite3.connect(litefs_mount.file("shop/app.db"), timeout=0)
            with closing(other), suppress(sqlite3.OperationalError), other:
                other.execute(ORDER)
            database.cursor().execute(ORDER)
        return HttpResponse()

    view = idempotent(confirm) if is_idempotent else confirm
    with site({"<int:number>": view}, awaited=awaited) as ask:
        assert [ask("GET", url).status_code for url in ("/1", "/2")] == statuses
    assert mails == runs


def test_a_route_whose_get_has_written_begins_with_the_lock(database):
    def view(request, number):
        mode = mode_to_begin(None)
        if number:
            database.cursor().execute(ORDER)
        return HttpResponse(mode)

    with site({"a/<int:number>": view, "b/<int:number>": view}) as ask:
        for method, url, mode in [
            ("POST", "/a/1", "IMMEDIATE"),
            ("GET", "/a/0", "DEFERRED"),
            ("GET", "/a/1", "DEFERRED"),
            ("GET", "/a/0", "IMMEDIATE"),
            ("GET", "/b/0", "DEFERRED"),
        ]:
            assert ask(method, url).content.decode() == mode, (method, url)
