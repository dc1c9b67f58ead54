"""The middlewares on a fake mount: cookies, 503, and streamed bodies."""

import asyncio
import sqlite3
import time

import flask
import httpx
import pytest
from fastapi import FastAPI
from fastapi.responses import Response, StreamingResponse
from litefs_fastapi import Litefs, LitefsMiddleware, LitefsWsgiMiddleware
from litefs_fastapi.mode import only_reads
from litefs_py import NodeDown, QuorumLost, SettingsError, Token, WaitTimeout
from litefs_py.domain import cookie
from litefs_py.usecases import writes
from sqlalchemy import text

NAME, SECRET = "litefs_position", "a secret of all nodes"


class PlayedMount:
    def __init__(self):
        self.waited, self.error, self.leads = [], None, False

    def wait(self, token, timeout):
        if token:
            self.waited.append(dict(token))
            if self.error:
                raise self.error

    async def wait_async(self, token, timeout):
        self.wait(token, timeout)

    def is_primary(self):
        return self.leads

    def known_token(self, names, *, must_be_visible):
        return None

    def token(self, *names):
        return Token(dict.fromkeys(names, 7))


@pytest.fixture
def litefs():
    made = Litefs(secret=SECRET)
    made.__dict__["mount"] = PlayedMount()
    return made


def asgi(litefs, hit=None, has_error_page=False):
    app = FastAPI()
    if has_error_page:
        app.add_exception_handler(sqlite3.Error, lambda *_: Response("sorry", 500))
    app.add_middleware(LitefsMiddleware, litefs=litefs)
    app.get("/hit")(hit or (lambda: None))
    app.api_route("/hit/{number}", methods=["GET", "POST"])(lambda number: hit())

    @app.post("/write")
    def write():
        assert not only_reads()
        writes.wrote("app.db")

    @app.get("/read")
    async def read():
        assert only_reads()

    @app.get("/fail")
    async def fail():
        raise QuorumLost("nobody leads")

    async def ask(method, path, value, more):
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        headers = {"cookie": f"other=1; {NAME}={value}"} if value is not None else more
        async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
            return await client.request(method, path, headers=headers)

    return lambda method, path, value=None, more=None: asyncio.run(ask(method, path, value, more))


def wsgi(litefs, hit=None, has_error_page=False):
    app = flask.Flask("app")
    app.wsgi_app = LitefsWsgiMiddleware(app.wsgi_app, litefs)
    app.config["PROPAGATE_EXCEPTIONS"] = not has_error_page
    app.get("/hit")(lambda: hit() or "x")
    app.add_url_rule("/hit/<number>", "one", lambda number: hit() or "x", methods=["GET", "POST"])

    @app.post("/write")
    def write():
        assert not only_reads()
        writes.wrote("app.db")
        return "x"

    @app.get("/read")
    def read():
        assert only_reads()
        return "x"

    @app.get("/fail")
    def fail():
        raise QuorumLost("nobody leads")

    def ask(method, path, value=None, more=None):
        headers = {"cookie": f"other=1; {NAME}={value}"} if value is not None else more
        with httpx.Client(transport=httpx.WSGITransport(app), base_url="http://x") as client:
            return client.request(method, path, headers=headers)

    return ask


both = pytest.mark.parametrize("make", [asgi, wsgi])


def signed(txid=9, key=SECRET, age=0.0, name="app.db"):
    return cookie.sign(Token({name: txid}), key.encode(), time.time() - age)


@both
def test_a_write_sets_a_cookie_that_the_next_request_waits_for(make, litefs):
    ask = make(litefs)
    answer = ask("POST", "/write")
    assert answer.status_code == 200
    value = answer.cookies[NAME]
    assert "HttpOnly" in answer.headers["set-cookie"]
    assert dict(cookie.read(value, [SECRET.encode()], time.time())) == {"app.db": 7}
    answer = ask("GET", "/read", value)
    assert answer.status_code == 200
    assert "set-cookie" not in answer.headers
    assert litefs.mount.waited == [{"app.db": 7}]


@both
def test_a_client_without_cookies_uses_a_header(make, litefs):
    ask = make(litefs)
    value = ask("POST", "/write").headers["litefs-position"]
    for sent in (value, value[:-4] + "AAAA", "app.db:9"):
        assert ask("GET", "/read", more={"Litefs-Position": sent}).status_code == 200
    assert litefs.mount.waited == [{"app.db": 7}]


@both
def test_a_node_that_is_behind_gives_503(make, litefs, caplog):
    litefs.mount.error = WaitTimeout("late")
    answer = make(litefs, lambda: pytest.fail("the view ran"))("GET", "/hit", signed())
    assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")
    assert "answered 503: WaitTimeout: late" in caplog.text


@both
def test_a_position_that_the_primary_lacks_is_forgotten(make, litefs):
    litefs.mount.leads = True
    answer = make(litefs)("POST", "/write", signed(9))
    assert answer.status_code == 200
    assert cookie.read(answer.cookies[NAME], [SECRET.encode()], time.time()) == {"app.db": 7}


@both
def test_a_node_that_is_down_gives_503(make, litefs, caplog):
    ask = make(litefs)
    litefs.mount.error = NodeDown("gone")
    answer = ask("GET", "/read", signed())
    assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")
    assert "answered 503: NodeDown: gone" in caplog.text


@both
def test_a_failure_that_committed_nothing(make, litefs, caplog):
    answer = make(litefs)("GET", "/fail")
    assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")
    assert "answered 503: QuorumLost: nobody leads" in caplog.text


def test_a_failed_health_check_logs_why(tmp_path, caplog):
    litefs = Litefs(secret=SECRET, mount=tmp_path, api=f"unix:{tmp_path}/none.sock")
    app = FastAPI()
    litefs.install(app)

    async def ask():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            return await client.get("http://x/health/readiness")

    assert asyncio.run(ask()).status_code == 503
    assert "none.sock" in caplog.text


@both
def test_a_get_that_has_written_begins_with_the_lock(make, litefs, tmp_path):
    engine = Litefs(enabled=False, folder=tmp_path).create_engine("app.db")
    modes = []

    def hit():
        for statement in ("WITH a AS (SELECT 1) SELECT * FROM a", "CREATE TABLE t(a)", "SELECT 1"):
            modes.append(only_reads())
            with engine.begin() as connection:
                connection.execute(text(statement))

    assert make(litefs, hit)("GET", "/hit").status_code == 200
    assert modes == [True, True, False]
    engine.dispose()


@both
@pytest.mark.parametrize(
    "value",
    ["", "x", "1.2.3", "a" * 9000, signed(key="other"), signed(age=3600)],
    ids=["empty", "short", "three parts", "long", "another key", "expired"],
)
def test_cookies_that_are_not_ours_are_ignored(make, litefs, value):
    assert make(litefs)("GET", "/read", value).status_code == 200
    assert litefs.mount.waited == []


@both
def test_the_primary_does_not_wait_for_a_position(make, litefs):
    """A position that the primary lacks was lost with the previous primary."""
    litefs.mount.leads = True
    assert make(litefs)("GET", "/read", signed()).status_code == 200
    assert litefs.mount.waited == []


def test_plain_sqlite_starts_no_thread(monkeypatch):
    litefs = Litefs(enabled=False)
    litefs.__dict__["mount"] = PlayedMount()

    async def app(scope, receive, send):
        writes.wrote("app.db")
        await send({"type": "http.response.start", "status": 200})

    async def no_thread(*_):
        raise AssertionError("a thread for nothing")

    monkeypatch.setattr(asyncio, "to_thread", no_thread)
    said = []

    async def send(message):
        said.append(message)

    scope = {"type": "http", "method": "POST", "path": "/", "headers": []}
    asyncio.run(LitefsMiddleware(app, litefs)(scope, None, send))
    assert said == [{"type": "http.response.start", "status": 200}]


def test_a_missing_secret_is_an_error():
    with pytest.raises(SettingsError, match="secret"):
        LitefsMiddleware(None, Litefs())
    LitefsMiddleware(None, Litefs(read_your_writes=False))
    # It fails when the application is built, not at its first request.
    with pytest.raises(SettingsError, match="LITEFS_SECRET"):
        Litefs().install(FastAPI())
    Litefs(dev=True).install(FastAPI())


@both
@pytest.mark.parametrize("has_error_page", [False, True])
@pytest.mark.parametrize("is_idempotent", [False, True])
def test_a_get_that_is_overtaken_runs_again_only_if_it_is_idempotent(
    make, litefs, tmp_path, has_error_page, is_idempotent
):
    """Another writer is faster each time. The second run takes the write lock from the start, so it waits instead."""
    plain = Litefs(enabled=False, folder=tmp_path)
    engine = plain.create_engine("app.db")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE hits(n)"))
        connection.execute(text("INSERT INTO hits VALUES (0)"))
    modes = []

    def hit():
        if is_idempotent:
            litefs.idempotent()
        modes.append(only_reads())
        with engine.connect() as connection:
            n = connection.execute(text("SELECT n FROM hits")).scalar()
            if only_reads():
                other = sqlite3.connect(tmp_path / "app.db")
                other.execute("UPDATE hits SET n = n + 100")
                other.commit()
                other.close()
            connection.execute(text(f"UPDATE hits SET n = {n + 1}"))
            connection.commit()

    ask = make(litefs, hit, has_error_page)
    if not is_idempotent:
        assert (ask("GET", "/hit/1").status_code, modes) == (503, [True])
    assert ask("GET", "/hit/2").status_code == 200
    assert modes == [True, False]
    with engine.connect() as connection:
        assert connection.execute(text("SELECT n FROM hits")).scalar() == 101
    engine.dispose()


@both
def test_a_route_whose_get_has_written_begins_with_the_lock(make, litefs):
    modes = []

    def hit():
        modes.append(only_reads())
        writes.wrote("app.db")

    ask = make(litefs, hit)
    for method, path in [("POST", "/hit/1"), ("GET", "/hit/1"), ("GET", "/hit/2"), ("GET", "/hit")]:
        assert ask(method, path).status_code == 200
    assert modes == [False, True, False, True]


@both
@pytest.mark.parametrize("commits", [0, 1])
@pytest.mark.parametrize(
    ("isolation", "failing", "has_error_page"),
    [
        ("SERIALIZABLE", "INSERT", False),
        ("SERIALIZABLE", "COMMIT", True),
        ("READ COMMITTED", "INSERT", True),
        ("READ COMMITTED", "COMMIT", False),
        ("AUTOCOMMIT", "INSERT", False),
    ],
)
def test_a_retry_is_invited_only_without_a_commit(
    make, litefs, tmp_path, refuse, commits, isolation, failing, has_error_page
):
    plain = Litefs(enabled=False, folder=tmp_path)
    engine = plain.create_engine("app.db", isolation_level=isolation)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders(x)"))

    def hit():
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO orders VALUES (1)" if commits else "SELECT 1"))
        with engine.begin() as connection:
            refuse(connection.connection.dbapi_connection, failing)
            connection.execute(text("INSERT INTO orders VALUES (2)"))

    try:
        status = make(litefs, hit, has_error_page)("GET", "/hit").status_code
    except QuorumLost:
        # Under WSGI, the server makes the error page.
        status = 500
    engine.dispose()
    assert status == (500 if commits else 503)


def test_bodies_are_streamed_through(litefs):
    """Each piece arrives before the next one is made."""
    order = []

    async def pieces():
        for number in range(3):
            order.append(f"made {number}")
            yield f"{number}"

    async def app(scope, receive, send):
        await StreamingResponse(pieces())(scope, receive, send)

    async def receive():
        await asyncio.Event().wait()

    async def send(message):
        if message.get("body"):
            order.append(f"sent {message['body'].decode()}")

    scope = {
        "type": "http",
        "method": "GET",
        "path": "/",
        "headers": [],
        "asgi": {"spec_version": "2.4"},
    }
    asyncio.run(LitefsMiddleware(app, litefs)(scope, receive, send))
    assert order == [word for n in range(3) for word in (f"made {n}", f"sent {n}")]


def test_a_failure_after_the_response_began_is_raised(litefs):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        raise NodeDown("gone")

    async def nothing(*_):
        return None

    scope = {"type": "http", "method": "GET", "path": "/", "headers": []}
    with pytest.raises(NodeDown):
        asyncio.run(LitefsMiddleware(app, litefs)(scope, nothing, nothing))
