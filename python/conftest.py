"""Shared fixtures. A test's directory determines its marker, unless it has the marker `integration`."""

import functools
import http.server
import os
import sqlite3
import sys
import tempfile
import threading
from contextlib import contextmanager
from pathlib import Path

import httpx
import hypothesis
import pytest
from litefs_py import QuorumLost
from litefs_py.adapters.mount import Mount

# Namespaces and a known environment, as in the tests of the node.
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
pytest_plugins = ["harness.plugin"]

# The same examples in each run, and no limit on their time. `--hypothesis-profile=default` draws new ones.
hypothesis.settings.register_profile(
    "repeatable",
    derandomize=True,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("repeatable")

# Many tests kill a node and check the error. A statement waits this long for the node to come back.
os.environ.setdefault("LITEFS_PY_DEV_KEEP_MS", "3000")


def pytest_collection_modifyitems(items):
    """Marks each test."""
    for item in items:
        needs_node = "integration" in item.path.parts or item.get_closest_marker("integration")
        kind = "integration" if needs_node else "unit"
        item.add_marker(getattr(pytest.mark, kind))
        if "hypothesis" in getattr(item, "keywords", {}) or getattr(
            getattr(item, "obj", None), "is_hypothesis_test", False
        ):
            item.add_marker(pytest.mark.property)


@pytest.fixture(autouse=True)
def _patient_connections(request, monkeypatch):
    """Lifts the limit of 2 s for connecting, which is meant for a machine that is gone.

    Under asyncio that time also runs while this process waits for a core, so a connection that the kernel has already
    made can time out.
    """
    if request.node.get_closest_marker("unit"):
        monkeypatch.setattr("litefs_py.adapters.http.wire._CONNECT", 600.0)


@pytest.fixture(scope="session", autouse=True)
def _certificates_once():
    """httpx loads all CA certificates for each client, which costs far more than the tests' requests."""
    context = httpx.create_ssl_context()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(httpx, "get", functools.partial(httpx.get, verify=context))
        patch.setattr(httpx, "request", functools.partial(httpx.request, verify=context))
        yield


@pytest.fixture
def foreign_folder():
    """Provides a directory, and a context manager inside which this process is bound by the modes of its files."""

    @contextmanager
    def as_ordinary_user():
        before = os.geteuid()
        os.seteuid(before or 65534)
        try:
            yield
        finally:
            os.seteuid(before)

    # Other users cannot enter pytest's directories, or one that TMPDIR names.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o777)
        yield Path(folder), as_ordinary_user


class PlayedMount(Mount):
    """A folder that looks like the mount of LiteFS. Nothing is mounted there, and no node answers."""

    def __init__(self, folder):
        super().__init__(folder, f"unix:{folder}/none.sock")
        (folder / ".lag").write_text("+000000000\n")
        self.marker = folder / ".primary"

    def require(self):
        """Returns the device number without checking that something is mounted."""
        return self.device()


@pytest.fixture
def litefs_mount(tmp_path):
    """The mount of a node where only the primary may write."""
    return PlayedMount(tmp_path)


@pytest.fixture
def serve_primary():
    """Serves the application on the primary, by this handler; `got` and `end` are for it."""
    servers = []

    def serve(handler):
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
        server.got, server.end = [], threading.Event()
        # Some tests disconnect on purpose.
        server.handle_error = lambda *_: None
        server.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        servers.append((server, thread))
        return server

    yield serve
    for server, thread in servers:
        server.end.set()
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture
def refuse(monkeypatch):
    """`refuse(connection, what)` makes each "INSERT" or "COMMIT" of an SQLite connection fail as without a quorum."""

    def start(connection, what, error=QuorumLost):
        monkeypatch.setattr(Mount, "explain", lambda *_: error("there is no leader"))

        def authorize(action, argument, *_):
            word = "INSERT" if action == sqlite3.SQLITE_INSERT else argument
            # SQLITE_DENY gives a DatabaseError. A result that SQLite does not know gives an OperationalError.
            return -1 if word == what else sqlite3.SQLITE_OK

        connection.set_authorizer(authorize)

    return start
