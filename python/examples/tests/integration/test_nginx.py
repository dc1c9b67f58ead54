"""The nginx lines of django.md send a POST again only if it was not stored."""

import http.server
import importlib
from pathlib import Path

import httpx
import pytest
from litefs_py.cluster import wait_for

EXAMPLES = Path(__file__).parents[2]


@pytest.fixture
def balanced(monkeypatch):
    monkeypatch.syspath_prepend(str(EXAMPLES))
    return importlib.import_module("balanced")


def test_the_page_has_the_lines_of_the_example(balanced):
    assert (
        f"```nginx\n{balanced.RETRIES}```"
        in (EXAMPLES / "../../docs/applications/django.md").read_text()
    )


@pytest.mark.parametrize(
    ("fates", "status", "orders"),
    [
        ("works", 200, 1),
        ("dies", 502, 1),
        ("fails", 500, 1),
        ("gives-its-own-503", 503, 1),
        ("refuses refuses works", 200, 1),
        ("refuses dies", 502, 1),
        ("refuses gives-its-own-503", 503, 1),
        ("refuses refuses refuses refuses refuses", 503, 0),
    ],
)
def test_a_post_is_stored_at_most_once(balanced, serve_primary, tmp_path, fates, status, orders):
    """`fates` has what happens to each attempt. All but "refuses" store the order. The first server is always down."""
    fates, stored = fates.split(), []

    class Application(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            order = self.rfile.read(int(self.headers["Content-Length"]))
            fate = fates.pop(0) if fates else "works"
            if fate != "refuses":
                stored.append(order)
            if fate == "dies":
                return
            self.send_response({"works": 200, "fails": 500}.get(fate, 503))
            if fate == "refuses":
                self.send_header("Retry-After", "1")
            self.end_headers()

    upstreams = [1, *(serve_primary(Application).server_port for _ in range(2))]
    (port,) = balanced.free_ports(1)
    url = f"http://127.0.0.1:{port}"
    locations = balanced.RETRIES + "location /health/ { return 200; }"
    nginx = balanced.start_nginx(tmp_path, port, upstreams, locations)
    try:
        wait_for(lambda: balanced.answers(url), 60, "nginx")
        answer = httpx.post(url, content=b"an order", timeout=60)
    finally:
        balanced.end(nginx)
    assert (answer.status_code, stored, fates) == (status, [b"an order"] * orders, [])
