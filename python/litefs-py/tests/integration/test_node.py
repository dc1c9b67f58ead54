"""Supervising the daemon from Python, and comparing the configuration models with its schema."""

import json
import logging
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from litefs_py import LitefsError, SettingsError, WaitTimeout, connect, find_program, settings
from litefs_py.cluster import wait_for
from litefs_py.node import Node
from litefs_py.testing import why_not

TOOLS = Path(__file__).parents[3] / "tools"
KERNEL = tuple(int(part) for part in re.findall(r"\d+", os.uname().release)[:2])


@pytest.fixture(autouse=True)
def _possible():
    if reason := why_not():
        pytest.skip(reason)


def two_free_addresses():
    anywhere = ("127.0.0.1", 0)
    with socket.create_server(anywhere) as one, socket.create_server(anywhere) as other:
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in (one, other)]


@pytest.fixture
def config(tmp_path):
    """A node of its own, as `litefs-py init` sets it up."""
    path, (address, api_address) = tmp_path / "config.yml", two_free_addresses()
    command = [find_program(), "init", "--cluster", "app", "--name", "n1", "--address", address]
    command += ["--config", path, "--data-dir", tmp_path / "data", "--mount", tmp_path / "mount"]
    subprocess.run(command, check=True, capture_output=True, timeout=60)
    made = settings.load(path)
    made.mesh.listen = address
    made.api.listen = api_address
    made.api.socket = str(tmp_path / "api.sock")
    made.mount.immutable = "off"
    settings.save(made, path)
    settings.check(made)
    return path


def test_the_models_match_the_daemons_schema():
    said = subprocess.run([find_program(), "config", "schema"], capture_output=True, check=True)
    scope = {"__name__": "tool", "__file__": str(TOOLS / "settings.py")}
    exec((TOOLS / "settings.py").read_text(), scope)
    made = scope["models"](json.loads(said.stdout))
    assert made == scope["TARGET"].read_text(), "the models are stale; run make generate"


def test_a_receiver_needs_only_its_own_key(config):
    config.write_text(config.read_text() + "notify: [{ntfy: /run/topic}]\n")
    loaded = settings.load(config)
    assert loaded.notify[0].ntfy == "/run/topic"
    settings.check(loaded)


def test_the_daemon_checks_more_than_types(config):
    wrong = settings.load(config)
    wrong.raft.election_timeout_min = "1ms"
    with pytest.raises(SettingsError, match="election_timeout_min"):
        settings.check(wrong)


def test_the_daemon_is_restarted_when_it_dies(config, caplog):
    caplog.set_level(logging.INFO)
    with Node(config) as node:
        connection = connect(node.mount.file("app.db"), mount=node.mount)
        with connection:
            connection.execute("CREATE TABLE t(a)")
        first = node.pid
        os.kill(first, signal.SIGKILL)
        wait_for(lambda: node.pid not in (None, first) and node._is_ready(), 30, "another process")
        with connection:
            connection.execute("INSERT INTO t VALUES (1)")
        connection.close()
        assert node.restarts == 1
        last = node.pid
    assert not Path(f"/proc/{last}").exists()
    assert not os.path.ismount(node.mount.path)


@pytest.mark.skipif(KERNEL < (6, 9) or os.geteuid() != 0, reason="needs Linux 6.9 and root")
def test_a_connection_of_another_library_survives_the_death_of_the_daemon(config):
    """Unlike ours, it does not open its database again."""
    with Node(config) as node:
        path = node.mount.file("app.db")
        with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
            connection.executescript("PRAGMA journal_mode = wal; CREATE TABLE t(a)")
            first = node.pid
            os.kill(first, signal.SIGKILL)
            wait_for(lambda: node.pid not in (None, first), 30, "another process")
            connection.execute("INSERT INTO t VALUES (1)")
            assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]


def test_the_daemon_ends_with_its_parent(config, tmp_path):
    program = (
        "import sys, time; from litefs_py.node import Node\n"
        f"node = Node({str(config)!r}).start(); print(node.pid, flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as parent:
        daemon = int(parent.stdout.readline())
        parent.kill()
    wait_for(lambda: not Path(f"/proc/{daemon}").exists(), 30, "the end of the daemon")
    assert not os.path.ismount(tmp_path / "mount")


def test_a_failed_start_raises(config, tmp_path):
    text = config.read_text()
    config.write_text(text.replace("cluster: app", "cluster: NOT A NAME"))
    with pytest.raises(LitefsError, match="ended with 78"):
        Node(config).start()
    config.write_text(text)
    with pytest.raises(LitefsError, match="No such file"):
        Node(config, program=tmp_path / "none").start()
    with pytest.raises(SettingsError, match="No such file"):
        Node(tmp_path / "none.yml")
    waits = settings.load(config)
    waits.bootstrap = False
    settings.save(waits, config)
    node = Node(config, timeout=1)
    with pytest.raises(WaitTimeout, match="n1 ready"):
        node.start()
    assert node.pid is None
