"""Django on real LiteFS: a replica forwards writing requests to the primary's application."""

import contextlib
import socket

import httpx
import pytest

from harness.processes import TIMEOUT_FACTOR, wait_for

ASGI = "gunicorn", "-k", "uvicorn_worker.UvicornWorker", "--bind", "{}", "asgi"
TIMEOUT = 30 * TIMEOUT_FACTOR
UPLOADS = """
MEDIA_ROOT = LITEFS["MOUNT"] + "/media"
ROOT_URLCONF = "upload_urls"
LOGGING = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "loggers": {"django.request": {"handlers": ["console"]}},
}
"""
UPLOAD_URLS = """
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from urls import path, urlpatterns

urlpatterns.append(path("upload", lambda _: default_storage.save("a.txt", ContentFile("a"))))
"""


@contextlib.contextmanager
def served(site, *command, **settings):
    """Servers on a replica and on the primary. Provides both URLs and both nodes."""
    leader, replica = site.cluster.leader(), site.cluster.followers()[0]
    ports = {}
    with contextlib.ExitStack() as held:
        for node in (leader, replica):
            made = held.enter_context(socket.socket())
            made.bind(("127.0.0.1", 0))
            ports[node.name] = made.getsockname()[1]
    forward = {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}
    with (
        site.served(leader, *command, port=ports[leader.name], FORWARD=forward) as there,
        site.served(
            replica, *command, port=ports[replica.name], FORWARD=forward, **settings
        ) as here,
    ):
        yield here, there, replica, leader


@pytest.mark.parametrize(
    ("command", "prefix"),
    [((), ""), (ASGI, "/async")],
    ids=["wsgi", "asgi"],
)
def test_a_browser_on_a_replica_reads_its_forwarded_writes(one_writer, command, prefix):
    """The browser reads its forwarded writes at once, including that of an idempotent GET that turns out to write."""
    with served(one_writer, *command) as (here, there, replica, leader):
        written = 0
        for url in (here, there):
            with httpx.Client(base_url=url, timeout=TIMEOUT) as browser:
                for method, path in [("POST", f"{prefix}/add/x"), ("GET", "/add-again/x")] * 8:
                    answer = browser.request(method, path)
                    assert (answer.status_code, answer.text) == (200, "added")
                    written += 1
                    assert "litefs_position" in browser.cookies
                    assert browser.get(f"{prefix}/count").text == str(written)
        assert httpx.get(f"{here}{prefix}/add/x", timeout=TIMEOUT).status_code == 503
        wait_for(replica.mount.is_replica, 10, "attached")
        leader.client.switchover(replica.name)
        wait_for(replica.mount.is_primary, 15, "primary")
        wait_for(leader.mount.is_replica, 15, "the old one follows")
        with httpx.Client(base_url=there, timeout=TIMEOUT) as browser:
            assert browser.post(f"{prefix}/add/x").status_code == 200
            assert browser.get(f"{prefix}/count").text == str(written + 1)


def test_sessions_work_on_a_replica(one_writer):
    """A GET that changes its session writes."""
    with (
        served(one_writer, WRITE_PATHS=["/session"]) as (here, there, *_),
        httpx.Client(timeout=TIMEOUT) as browser,
    ):
        seen = [browser.get(f"{url}/session").text for url in (here, there, here, here)]
        assert seen == ["1", "2", "3", "4"]
        assert browser.get(f"{here}/admin/login/").status_code == 200


def test_a_replica_refuses_writes_without_forwarding(one_writer):
    leader, replica = one_writer.cluster.leader(), one_writer.cluster.followers()[0]
    with one_writer.served(replica, NOT_PRIMARY_STATUS=421) as url:
        for method in ("GET", "POST"):
            answer = httpx.request(method, f"{url}/add/x", timeout=TIMEOUT)
            assert (answer.status_code, answer.headers["litefs-primary"]) == (421, leader.name)
        assert httpx.get(f"{url}/count", timeout=TIMEOUT).text == "0"


def test_migrations_run_on_the_primary(one_writer):
    leader, replica = one_writer.cluster.leader(), one_writer.cluster.followers()[0]
    code, said = one_writer.manage(replica, "migrate", check=False)
    assert code != 0
    assert f"on the primary, {leader.name}" in said
    one_writer.manage(leader, "migrate", "--verbosity", "0")


def test_errors_say_what_litefs_cannot_hold(one_writer):
    leader, replica = one_writer.cluster.leader(), one_writer.cluster.followers()[0]
    one_writer.more_settings(UPLOADS)
    (one_writer.folder / "upload_urls.py").write_text(UPLOAD_URLS)
    with one_writer.served(leader) as url:
        assert httpx.get(f"{url}/upload", timeout=TIMEOUT).status_code == 500
    (log,) = one_writer.folder.glob("server-*.log")
    assert "ImproperlyConfigured: cannot store" in log.read_text()
    assert "The default engine" in log.read_text()

    one_writer.database = "mysite/db.sqlite3"
    code, said = one_writer.manage(leader, "check", check=False)
    assert code != 0
    assert "litefs.E004" in said
    assert "litefs.E005" in said
    connect = "from django.db import connection; connection.cursor()"
    for node in (leader, replica):
        _, said = one_writer.manage(node, "shell", "-c", connect, check=False)
        assert "so name it 'db.sqlite3'" in said
        assert "The default engine" in said
