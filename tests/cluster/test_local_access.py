"""What other users of a node's machine, and pages of other sites in its browser, can get at."""

import http.client
import json
import os
import re
import stat
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from harness import PROGRAM, run, wait_for
from harness.backups import TABLE
from harness.event_stream import Receiver


def ask(node, method, path, **headers):
    with closing(http.client.HTTPConnection(node.api.split("//")[1], timeout=30)) as connection:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def test_only_the_owner_can_enter_the_data_directory(cluster):
    node = cluster.nodes[0]
    node.data.chmod(0o755)
    cluster.restart(node)
    assert {stat.S_IMODE(one.data.stat().st_mode) for one in cluster.nodes} == {0o700}


def test_a_request_for_another_host_gets_only_health_checks(cluster):
    node = cluster.nodes[0]
    for method, path in [
        ("GET", "/config"),
        ("GET", "/metrics"),
        ("GET", "/events"),
        ("POST", "/barrier"),
    ]:
        assert ask(node, method, path, host="other.example:8008")[0] == 403
    assert ask(node, "GET", "/health", host="other.example")[0] == 200
    for host in ("localhost:8008", "127.0.0.1", "[::1]:8008", "machine"):
        assert ask(node, "GET", "/cluster", host=host)[0] == 200


def test_a_login_makes_the_buttons_work_and_shows_secrets(cluster):
    node = cluster.leader()
    link = cluster.command("login", "--config", node.config).stdout.strip()
    assert link.startswith(f"{node.api}/ui#token=")
    bearer = {"authorization": f"Bearer {link.split('=')[1]}"}
    assert ask(node, "GET", "/tokens", **bearer)[0] == 200
    assert ask(node, "GET", "/tokens", authorization="Bearer other")[0] == 403
    assert ask(node, "POST", "/logins")[0] == 403
    with Receiver(cluster.nodes, answer=lambda: 500) as receiver:
        receiver.configure([{"url": f"{receiver.url}?token=SECRET"}])
        node.sql("hook.db", TABLE)
        wait_for(lambda: re.search(r"a webhook fails.*token=", node.log()), 30, "a failure")
        for path in ("/config", "/metrics", "/cluster", "/nodes"):
            text = ask(node, "GET", path)[1]
            assert "?token=***" in text and "SECRET" not in text, path
        assert "SECRET" not in node.log()
        assert "SECRET" in ask(node, "GET", "/config", **bearer)[1]
        assert "SECRET" in json.dumps(node.by_socket("/config")[1])


# Requests a lock cache as the library does, and prints who can open it for writing.
LOCK_CACHE = """
import fcntl, os, struct, sys, threading
os.chdir(sys.argv[1])
os.setgroups([]), os.setgid(1001), os.setuid(1001)
index = os.open(sys.argv[2] + "-shm", os.O_RDONLY)
lock = lambda start: struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, start, 1, 0)
fcntl.fcntl(index, fcntl.F_SETLK, lock(128))
kind, _, key, *_ = struct.unpack("hhqqi4x", fcntl.fcntl(index, fcntl.F_GETLK, lock(2**40 + 1)))
def attempt():
    try:
        os.open(f".litefs-locks-{key:x}", os.O_RDWR)
        print("opened")
    except OSError as error:
        print(type(error).__name__)
if kind == fcntl.F_RDLCK:
    other = threading.Thread(target=attempt)
    other.start(), other.join()
    attempt()
"""


def test_only_the_writer_that_asked_can_open_a_lock_cache(cluster, db):
    node = cluster.leader()
    if "passthrough=false" in node.log():
        pytest.skip("lock caches need FUSE passthrough")
    run("chmod", "0755", node.mount)
    with node.client(db) as client:
        client.run("PRAGMA journal_mode = wal")
        client.run(TABLE)
        for mode, own in [("0644", "PermissionError"), ("0666", "opened")]:
            run("chmod", mode, node.db(db))
            said = run(sys.executable, "-c", LOCK_CACHE, node.mount, db).stdout
            assert said.split() == ["FileNotFoundError", own]


def test_other_users_cannot_replace_the_native_library():
    with tempfile.TemporaryDirectory() as home:
        environment = {**os.environ, "XDG_CACHE_HOME": home}
        library = Path(run(PROGRAM, "native", env=environment, umask=0).stdout.strip())
        assert [stat.S_IMODE(path.stat().st_mode) for path in (library, library.parent)] == [
            0o644,
            0o755,
        ]
        os.chown(library, 1001, 1001)
        run(PROGRAM, "native", env=environment)
        assert library.stat().st_uid == 0
        os.chown(library.parent, 1001, 1001)
        refused = run(PROGRAM, "native", env=environment, check=False)
        assert refused.returncode == 77 and str(library.parent) in refused.stderr
