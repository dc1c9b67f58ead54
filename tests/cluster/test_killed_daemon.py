"""A killed daemon dies without anybody's help, even while it waits for its own mount."""

import os
import platform
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness import LONG, PROGRAM, Client, is_alive, isolation, wait_for
from harness.machine import Machine, taken_down
from harness.processes import end_process, helper_of, spawn

WRITEV = {"x86_64": 20, "aarch64": 66}

# The node has the kernel write a mapping by syncfs each second, and by a notification before it releases a lock.
MAPPER = """
import fcntl, itertools, mmap, sys
file = open(sys.argv[1], "w+b")
file.truncate(4 << 20)
memory = mmap.mmap(file.fileno(), 0)
for turn in itertools.count():
    memory[::8192] = bytes([turn % 256]) * 512
    fcntl.flock(file, fcntl.LOCK_EX)
    fcntl.flock(file, fcntl.LOCK_UN)
    print(turn, flush=True)
"""


def is_gone(pid):
    """The main thread of a process that is stuck is a zombie too."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return not is_alive(pid) and len(os.listdir(f"/proc/{pid}/task")) <= 1
    return True


def is_notifying(pid):
    """Whether a thread of the process waits in a notification, where it cannot be killed."""
    states = ""
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            if (task / "syscall").read_text().startswith(f"{WRITEV[platform.machine()]} "):
                states += (task / "status").read_text()
    return "State:\tD" in states


@contextmanager
def mapping(node):
    """Runs the mapper, and yields the path of its output."""
    log = node.directory / "mapper.log"
    mapper = spawn(sys.executable, "-c", MAPPER, node.mount / "mapped", log=log)
    try:
        yield log
    except BaseException:
        isolation.end_mount(node.mount)
        raise
    finally:
        mapper.kill()
        end_process(mapper)


def kill_while_notifying(node):
    """Waits for the daemon's end, and returns its helper."""
    helper = helper_of(node)
    wait_for(lambda: any(map(is_notifying, (node.pid, *helper))), 120, "a notification")
    os.kill(node.pid, signal.SIGKILL)
    node.killed = True
    wait_for(lambda: is_gone(node.pid), LONG, "the end of the daemon")
    return helper


@contextmanager
def lone_node(directory, passthrough):
    """A node whose mount no fd store keeps."""
    with taken_down([Machine(directory, "n1", PROGRAM)]) as (node,):
        try:
            yield node.init(mount=["immutable: off", f"passthrough: {passthrough}"]).start()
        except BaseException:
            isolation.end_mount(node.mount)
            raise


def test_the_next_daemon_answers_what_the_killed_one_waited_for(make_cluster, monkeypatch):
    monkeypatch.setenv("LITEFS_PY_DEV_KEEP_MS", "600000")
    cluster = make_cluster(nodes=1)
    (node,) = cluster.nodes
    with mapping(node) as log:
        helper = kill_while_notifying(node)
        cluster.restart(node)
        wait_for(lambda: all(map(is_gone, helper)), LONG, "the end of its helper")
        if "applications go on" in node.log():
            turns = len(log.read_text().split())
            wait_for(lambda: len(log.read_text().split()) > turns + 1, LONG, "further writes")
            assert "Error" not in log.read_text()


@pytest.mark.parametrize("passthrough", ["auto", "off"])
def test_nothing_stays_without_a_next_daemon(tmp_path, passthrough):
    with lone_node(tmp_path, passthrough) as node, mapping(node):
        helper = kill_while_notifying(node)
        wait_for(lambda: all(map(is_gone, helper)), LONG, "the end of its helper")


def test_the_helper_calls_syncfs(tmp_path):
    """The call is too short on some kernels to kill the daemon in it."""
    with lone_node(tmp_path, "auto") as node, mapping(node):
        (helper,), log = helper_of(node), tmp_path / "trace"
        tracer = spawn("strace", "-f", "-e", "trace=syncfs", "-p", helper, log=log)
        try:
            wait_for(lambda: "syncfs(" in log.read_text(), LONG, "the call")
        finally:
            tracer.kill()
            end_process(tracer)


def test_a_daemon_that_maps_its_own_mount_dies(tmp_path):
    with lone_node(tmp_path, "off") as node:
        with Client(node.db("app.db"), timeout=60) as client:
            client.run("PRAGMA journal_mode=wal")
            client.run("CREATE TABLE t AS SELECT 1")
            assert node.stop(signal.SIGKILL, LONG) == -signal.SIGKILL
        assert node.start().cli_sqlite("app.db", "SELECT * FROM t").stdout == "1\n"


def test_a_node_serves_without_its_helper(tmp_path):
    with lone_node(tmp_path, "auto") as node:
        os.kill(helper_of(node)[0], signal.SIGKILL)
        wait_for(lambda: "helper has ended" in node.log(), LONG, "a warning")
        node.sql("app.db", "CREATE TABLE t AS SELECT 1")
        assert len(node.sql("app.db", "SELECT * FROM t")) == 1
        assert node.stop() == 0
        assert "refused a cache notification" not in node.log()
