"""A planned stop lets open requests finish before it sends SIGTERM, and does not wait for idle connections."""

import http.client
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from harness import wait_for

# SIGTERM ends it at once. A request for a path other than / lasts until that file has been removed again.
SERVER = """
import http.server, os, pathlib, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        if self.path != "/":
            pathlib.Path(self.path).touch()
            while os.path.exists(self.path):
                time.sleep(0.01)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.send_header("Process", os.getpid())
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


def ask(connection, path="/"):
    """Returns the process that has answered."""
    connection.request("GET", str(path))
    with connection.getresponse() as answer:
        answer.read()
        return answer.headers["Process"]


@pytest.mark.parametrize("verb", ["update", "restart", "move"])
@pytest.mark.parametrize("is_forwarded", [True, False])
def test_an_open_request_is_answered_and_an_idle_connection_delays_nothing(
    shop, tmp_path, verb, is_forwarded
):
    """The stop's timeout is longer than the test waits for the command."""
    (tmp_path / "server.py").write_text(SERVER)
    command = ["--yes", "--", sys.executable, "-I", tmp_path / "server.py", shop.own_port]
    shop.add(["--stop-timeout", "10m", *command], is_forwarded=is_forwarded)
    port = shop.port if is_forwarded else shop.own_port

    def connect():
        return closing(http.client.HTTPConnection("127.0.0.1", port, timeout=120))

    def is_held():
        with connect() as probe:
            probe.timeout = 1
            try:
                return not ask(probe)
            except TimeoutError:
                return True

    with connect() as idle, connect() as busy, ThreadPoolExecutor() as threads:
        old = ask(idle)
        answered = threads.submit(ask, busy, tmp_path / "open")
        wait_for((tmp_path / "open").exists, 60, "the request")
        stopped = threads.submit(shop.ask, verb, *[*command, "2"] * (verb == "update"))
        try:
            wait_for(lambda: stopped.done() or is_held(), 60, "the beginning of the stop")
            assert not stopped.done(), stopped.result()
        finally:
            (tmp_path / "open").unlink()
        assert answered.result() == old
        stopped.result()
    with connect() as later:
        assert ask(later) != old
