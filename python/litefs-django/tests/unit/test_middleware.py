"""Cookies and 503, without a node."""

import asyncio
import logging
import time

import pytest
from django.db import transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client, RequestFactory
from django.test.utils import override_settings
from litefs_py import NodeDown, Token, WaitTimeout
from litefs_py.domain import cookie
from litefs_py.usecases import writes

NAME = "litefs_position"


class PlayedMount:
    """A fake mount that records waits and has fixed positions."""

    leads = False

    def __init__(self, positions=(), error=None):
        self.positions, self.error, self.waited = dict(positions), error, []

    def wait(self, token, timeout):
        self.waited.append((dict(token), timeout))
        if self.error:
            raise self.error

    async def wait_async(self, token, timeout):
        self.wait(token, timeout)

    def is_primary(self):
        return self.leads

    def known_token(self, names, *, must_be_visible):
        return None

    def token(self, *names):
        return Token({name: self.positions[name] for name in names if name in self.positions})


@pytest.fixture
def play(litefs, monkeypatch):
    def start(mount, **settings):
        conf = litefs(MOUNT="/litefs", **settings)
        monkeypatch.setattr(conf, "mount", lambda: mount)
        monkeypatch.setattr(conf, "database_names", lambda: {"default": "app.db"})
        return conf

    return start


def respond(written=(), awaited=False):
    from litefs_django.middleware import LitefsMiddleware

    def view(request):
        for name in written:
            writes.wrote(name)
        return HttpResponse("x")

    async def view_async(request):
        await asyncio.to_thread(view, request)
        return HttpResponse("x")

    middleware = LitefsMiddleware(view_async if awaited else view)

    def run(value=None, headers=None):
        request = RequestFactory().get("/", headers=headers)
        if value is not None:
            request.COOKIES[NAME] = value
        response = middleware(request)
        return asyncio.run(response) if awaited else response

    return run


both = pytest.mark.parametrize("awaited", [False, True], ids=["sync", "async"])


@both
def test_a_write_sets_a_cookie_that_the_next_request_waits_for(play, awaited):
    mount = PlayedMount({"app.db": 7})
    conf = play(mount)
    response = respond(["app.db"], awaited)()
    value = response.cookies[NAME].value
    assert dict(cookie.read(value, conf.keys(), time.time())) == {"app.db": 7}
    assert response.cookies[NAME]["httponly"]
    assert mount.waited == []
    later = respond(awaited=awaited)(value)
    assert mount.waited == [({"app.db": 7}, 1.0)]
    assert NAME not in later.cookies


@both
def test_a_client_without_cookies_uses_a_header(play, awaited):
    mount = PlayedMount({"app.db": 7})
    play(mount)
    value = respond(["app.db"], awaited)()["Litefs-Position"]
    for sent in (value, value[:-4] + "AAAA", "app.db:9"):
        assert respond(awaited=awaited)(headers={"Litefs-Position": sent}).status_code == 200
    assert mount.waited == [({"app.db": 7}, 1.0)]


@both
def test_a_node_that_is_behind_gives_503(play, awaited, caplog):
    keys = play(PlayedMount({"app.db": 7}, WaitTimeout("late"))).keys()
    response = respond(awaited=awaited)(cookie.sign(Token({"app.db": 9}), keys[0], time.time()))
    assert (response.status_code, response["Retry-After"]) == (503, "1")
    assert "answered 503: WaitTimeout: late" in caplog.text


@both
def test_a_position_that_the_primary_lacks_is_forgotten(play, awaited):
    mount = PlayedMount({"app.db": 7})
    mount.leads = True
    keys = play(mount).keys()
    response = respond(["app.db"], awaited)(cookie.sign(Token({"app.db": 9}), keys[0], time.time()))
    assert response.status_code == 200
    assert cookie.read(response.cookies[NAME].value, keys, time.time()) == {"app.db": 7}


@both
def test_the_primary_does_not_wait_for_a_position(play, awaited):
    """A position that the primary lacks was lost with the previous primary."""
    mount = PlayedMount()
    mount.leads = True
    conf = play(mount)
    value = cookie.sign(Token({"app.db": 9}), conf.keys()[0], time.time())
    assert respond(awaited=awaited)(value).status_code == 200
    assert mount.waited == []


@both
def test_a_node_that_is_down_gives_503(play, awaited, caplog):
    conf = play(PlayedMount(error=NodeDown("gone")), RETRY_AFTER=3)
    value = cookie.sign(Token({"app.db": 9}), conf.keys()[0], time.time())
    response = respond(awaited=awaited)(value)
    assert (response.status_code, response["Retry-After"]) == (503, "3")
    assert "answered 503: NodeDown: gone" in caplog.text


def test_cookies_that_are_not_ours_are_ignored(play):
    mount = PlayedMount()
    conf = play(mount)
    now = time.time()
    good = Token({"app.db": 9})
    strange = [
        "", "x", "1.2.3.4", "é", "a" * 5000,
        cookie.sign(good, b"another key", now),
        cookie.sign(good, conf.keys()[0], now - 3600),
        cookie.sign(Token({"other.db": 9}), conf.keys()[0], now),
    ]  # fmt: skip
    for value in strange:
        assert respond()(value).status_code == 200
    assert mount.waited == []


def test_a_fallback_key_is_accepted(play):
    mount = PlayedMount()
    with override_settings(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["old"]):
        play(mount)
        respond()(cookie.sign(Token({"app.db": 9}), b"old", time.time()))
    assert mount.waited


def test_the_cookie_keeps_positions_of_other_databases(play):
    mount = PlayedMount({"app.db": 7})
    conf = play(mount)
    conf.database_names = lambda: {"default": "app.db", "other": "other.db"}
    before = cookie.sign(Token({"other.db": 3, "app.db": 5}), conf.keys()[0], time.time())
    value = respond(["app.db"])(before).cookies[NAME].value
    assert dict(cookie.read(value, conf.keys(), time.time())) == {"app.db": 7, "other.db": 3}


def test_read_your_writes_can_be_disabled(play):
    conf = play(PlayedMount({"app.db": 7}), READ_YOUR_WRITES=False)
    value = cookie.sign(Token({"app.db": 9}), conf.keys()[0], time.time())
    assert NAME not in respond(["app.db"])(value).cookies


@pytest.mark.parametrize(
    ("which", "code"),
    [
        ("NodeDown", 503),
        ("QuorumLost", 503),
        ("NotPrimaryError", 503),
        ("CommitOutcomeUnknown", 500),
    ],
)
def test_errors_of_views(which, code, caplog):
    assert Client(raise_request_exception=False).get(f"/fail/{which}").status_code == code
    assert caplog.text.count(f"answered 503: {which}: as a test has it") == (code == 503)


def test_a_failed_health_check_logs_why_and_mails_nobody(litefs, tmp_path, caplog, monkeypatch):
    from django.db import connection

    litefs(MOUNT=tmp_path, API=f"unix:{tmp_path}/none.sock")
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    connection.close()
    response = Client().get("/health/readiness")
    assert (response.status_code, response.json()["state"]) == (503, "down")
    assert "none.sock" in caplog.text
    assert {record.levelname for record in caplog.records} == {"WARNING"}


def test_an_unknown_outcome_of_a_view_that_may_run_twice(monkeypatch):
    import litefs_django.errors as errors
    from notes import views

    def unknown(request, text):
        raise errors.CommitOutcomeUnknown("open")

    monkeypatch.setattr(views, "add", unknown)
    client = Client(raise_request_exception=False)
    assert client.get("/add-again/x").status_code == 503


def test_errors_of_other_middleware(monkeypatch, caplog):
    """A session is saved when the view is over."""
    import litefs_django.errors as errors
    from django.contrib.sessions.backends.db import SessionStore

    def down(self, must_create=False):
        raise errors.NodeDown("gone")

    monkeypatch.setattr(SessionStore, "save", down)
    assert Client(raise_request_exception=False).get("/session").status_code == 503
    assert "answered 503: NodeDown: gone" in caplog.text


def test_a_session_that_cannot_be_saved(monkeypatch):
    """Django takes any error of the database for a session that was deleted meanwhile: 400."""
    import litefs_django.errors as errors
    from django.contrib.sessions.backends.base import UpdateError
    from django.contrib.sessions.backends.db import SessionStore

    def down(self, must_create=False):
        errors.raised(errors.QuorumLost("nobody leads"))
        raise UpdateError

    monkeypatch.setattr(SessionStore, "save", down)
    assert Client(raise_request_exception=False).get("/session").status_code == 503


def test_requests_without_a_node():
    client = Client()
    assert client.get("/add/x").content == b"added"
    assert client.get("/session").content == b"1"
    assert client.get("/session").content == b"2"
    assert NAME not in client.cookies
    assert client.get("/health/").json() == {"state": "no node", "role": "primary"}
    assert client.get("/health/nothing").status_code == 404


def test_asynchronous_requests():
    async def ask():
        client = AsyncClient()
        before = int((await client.get("/async/count")).content)
        await client.get("/async/add/x")
        assert int((await client.get("/async/count")).content) == before + 1

    asyncio.run(ask())


@pytest.mark.parametrize(
    ("method", "configured", "modes"),
    [
        ("get", None, ["DEFERRED", "DEFERRED", "IMMEDIATE", "DEFERRED"]),
        ("post", None, ["IMMEDIATE", "IMMEDIATE", "IMMEDIATE", "DEFERRED"]),
        ("get", "immediate", ["IMMEDIATE", "IMMEDIATE", "IMMEDIATE", "DEFERRED"]),
        ("post", "DEFERRED", ["DEFERRED"] * 4),
    ],
)
def test_how_the_transactions_of_a_request_begin(monkeypatch, method, configured, modes):
    """The second transaction writes, and the fourth asks for no lock."""
    from django.db import connection
    from litefs_django.db.transaction import deferred
    from litefs_django.middleware import LitefsMiddleware
    from notes.models import Note

    def view(request):
        for work in (Note.objects.count, Note.objects.create, Note.objects.count):
            with transaction.atomic():
                work()
        with deferred(), transaction.atomic():
            return HttpResponse("x")

    statements = []
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"transaction_mode": configured})
    connection.close()
    connection.ensure_connection()
    connection.connection.set_trace_callback(statements.append)
    LitefsMiddleware(view)(getattr(RequestFactory(), method)("/"))
    connection.close()
    assert [one.split()[1] for one in statements if one.startswith("BEGIN")] == modes


@pytest.mark.parametrize(("which", "errors"), [("NodeDown", 0), ("CommitOutcomeUnknown", 1)])
def test_a_retryable_failure_is_logged_as_a_warning(which, errors):
    """Errors are mailed to ADMINS."""
    records = []
    handler = logging.Handler("ERROR")
    handler.emit = records.append
    logger = logging.getLogger("django.request")
    logger.addHandler(handler)
    try:
        Client(raise_request_exception=False).get(f"/fail/{which}")
    finally:
        logger.removeHandler(handler)
    assert len(records) == errors
