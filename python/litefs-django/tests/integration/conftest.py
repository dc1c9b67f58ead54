"""The project of tests/project on nodes of a real cluster, each in processes of its own."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest
from litefs_py.adapters.upload import import_file
from litefs_py.cluster import wait_for

from harness.processes import TIMEOUT_FACTOR

PROJECT = Path(__file__).parents[1] / "project"


def free_port():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return free.getsockname()[1]


class Site:
    """The project, with a database of its own on the cluster."""

    def __init__(self, cluster, database, folder):
        self.cluster, self.database, self.folder = cluster, database, folder
        self.settings_module = "settings"

    def more_settings(self, text):
        """Appends to the project's settings, and returns the file that has the text."""
        self.settings_module = "more_settings"
        (self.folder / "more_settings.py").write_text(f"from settings import *\n{text}\n")
        return self.folder / "more_settings.py"

    def environment(self, node, **settings):
        given = (
            {"MOUNT": str(node.mount.path), "API": node.socket, **settings} if node else settings
        )
        return {
            **os.environ,
            "PROJECT_DIR": str(self.folder),
            "PROJECT_DATABASE": self.database,
            "PROJECT_LITEFS": json.dumps(given),
            "DJANGO_SETTINGS_MODULE": self.settings_module,
            "PYTHONPATH": os.pathsep.join(
                filter(None, [str(PROJECT), str(self.folder), os.environ.get("PYTHONPATH")])
            ),
        }

    def start(self, node, *arguments, stdin=None, **settings):
        """Starts manage.py."""
        return subprocess.Popen(
            [sys.executable, PROJECT / "manage.py", *arguments],
            env=self.environment(node, **settings),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def manage(self, node, *arguments, check=True, **settings):
        """Runs manage.py and returns its output."""
        process = self.start(node, *arguments, **settings)
        out, err = process.communicate(timeout=120 * TIMEOUT_FACTOR)
        assert not (check and process.returncode), out + err
        return out if check else (process.returncode, out + err)

    @contextmanager
    def served(self, node, *command, port=None, **settings):
        """Starts a server on this node and returns its URL."""
        port = port or free_port()
        # After this time, a node that has not caught up answers 503.
        settings.setdefault("WAIT_TIMEOUT", 5 * TIMEOUT_FACTOR)
        command = command or (
            "gunicorn",
            "--workers",
            "1",
            "--threads",
            "4",
            "--bind",
            "{}",
            "wsgi",
        )
        command = [part.format(f"127.0.0.1:{port}") for part in command]
        log = self.folder / f"server-{port}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", *command],
                env=self.environment(node, **settings),
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        url = f"http://127.0.0.1:{port}"
        try:
            wait_for(lambda: self.answers(url, process, log), 90, f"a server: {log.read_text()}")
            yield url
        finally:
            # The server of `runserver` is a child of this process.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait(10)
            # pytest shows this if the test fails.
            sys.stderr.write(log.read_text())

    def answers(self, url, process, log):
        assert process.poll() is None, log.read_text()
        return self.is_serving(url)

    @staticmethod
    def is_serving(url):
        try:
            # Otherwise each poll would load all CA certificates, which takes 0.1 s.
            answer = httpx.get(f"{url}/health/liveness", timeout=5, verify=False)
            return answer.status_code in (200, 503)
        except httpx.TransportError:
            return False


@pytest.fixture
def site(litefs_cluster, litefs_database, tmp_path):
    return Site(litefs_cluster, litefs_database, tmp_path)


@pytest.fixture(scope="session")
def tables(tmp_path_factory):
    """A plain file with the project's tables, made once."""
    site = Site(None, "app.db", tmp_path_factory.mktemp("plain"))
    site.manage(None, "migrate", "--verbosity", "0", ENABLED=False)
    site.manage(None, "createcachetable", "--verbosity", "0", ENABLED=False)
    return site.folder / ".litefs" / "app.db"


@pytest.fixture
def migrated(site, tables):
    """The project, with its tables created."""
    return with_tables(site, tables)


@pytest.fixture
def one_writer(litefs_primary_cluster, litefs_database, tmp_path, tables):
    """The project on a LiteFS cluster, where only the primary writes."""
    return with_tables(Site(litefs_primary_cluster, litefs_database, tmp_path), tables)


def with_tables(site, tables):
    import_file(site.cluster.leader().client, tables, site.database)
    for node in site.cluster.nodes:
        node.client.barrier(10 * TIMEOUT_FACTOR)
    return site
