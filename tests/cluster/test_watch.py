"""`litefs-py status --watch` redraws in place on a terminal, prints a line each second elsewhere, and can be ended."""

import os
import pty
import re
import select
import signal
import subprocess
import time
from contextlib import contextmanager

from harness import die_with_parent, end_process, shell, wait_for
from harness.processes import TIMEOUT_FACTOR


@contextmanager
def watching(cluster, output, *arguments):
    command = [cluster.program, "status", "--watch", "--dir", cluster.directory, *arguments]
    process = subprocess.Popen(
        command, stdout=output, stderr=subprocess.PIPE, text=True, preexec_fn=die_with_parent
    )
    try:
        yield process
    finally:
        process.kill()
        end_process(process)


def interrupt(process):
    """Sends Ctrl-C, and returns the exit code and the error output."""
    process.send_signal(signal.SIGINT)
    code = end_process(process, 10)
    return code, process.stderr.read()


def test_watch_redraws_on_a_terminal(cluster, db):
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    main, terminal = pty.openpty()
    holder = cluster.followers()[0]
    with holder.client(db) as client:
        client.run("BEGIN IMMEDIATE")
        with watching(cluster, terminal) as process:
            os.close(terminal)
            text = ""
            end = time.monotonic() + 20 * TIMEOUT_FACTOR
            while text.count("\x1b[H") < 3 and time.monotonic() < end:
                if select.select([main], [], [], 1)[0]:
                    text += os.read(main, 65536).decode()
            assert interrupt(process) == (0, "")
    os.close(main)
    pages = text.split("\x1b[H")
    assert pages[0] == "" and len(pages) >= 3, "each is drawn over the one before"
    page = pages[2]
    assert "\x1b[2J" not in text, "nothing flickers"
    assert page.endswith("\x1b[J") or page.rstrip("\r\n").endswith("\x1b[J")
    for word in (
        "cluster dev, node",
        "MATCHED",
        "POSITION",
        "WRITER",
        db,
        "last change of the leader",
    ):
        assert word in page, page
    assert any(db in line and holder.name in line for line in page.splitlines()), page


def test_check_waits_only_once_for_an_unreachable_node(cluster):
    """A machine that is off does not even refuse connections. So each member is asked once, and not once for each
    database."""
    # So many that a timeout for each of them would take far longer than the deadline below.
    names = [f"away-{number}.db" for number in range(30)]
    for name in names:
        shell(cluster.leader().db(name), "CREATE TABLE t(x)")
    for name in names:
        cluster.settle(name)
    away = cluster.followers()[1]
    cluster.pause(away)
    main, terminal = pty.openpty()
    process = subprocess.Popen(
        [cluster.program, "check", *names, "--dir", cluster.directory, "--node", cluster.leader().name],
        stdout=subprocess.PIPE, stderr=terminal, text=True, preexec_fn=die_with_parent,
    )  # fmt: skip
    os.close(terminal)
    said = ""
    try:
        rows = process.communicate(timeout=60)[0].splitlines()[1:]
        assert process.returncode == 75
        while select.select([main], [], [], 1)[0]:
            said += os.read(main, 65536).decode()
    except OSError:
        # The end of the output was read.
        pass
    finally:
        process.kill()
        os.close(main)
        cluster.resume(away)
    assert f"reading {names[0]} on every node, 1 of 30" in said, "how far it is"
    for node in cluster.nodes:
        found = [row for row in rows if f" {node.name} " in row]
        assert len(found) == len(names)
        assert all(("not read" if node is away else "intact") in row for row in found), rows


def test_watch_prints_a_line_each_second_to_a_pipe(cluster, db):
    cluster.create(db, "CREATE TABLE t(x)")
    with watching(cluster, subprocess.PIPE) as process:
        lines = [process.stdout.readline() for _ in range(3)]
        assert interrupt(process) == (0, "")
    shape = r"\d{4}-\d\d-\d\d [0-9:.]+Z n\d (leader|follower), term \d+, leader n\d, quorum ok, 3 of 3 up, "
    for line in lines:
        assert re.match(shape, line) and "\x1b" not in line, line
        assert f"{db} " in line and "; safety: " in line


def test_watch_ends_when_its_pipe_is_closed(cluster):
    with watching(cluster, subprocess.PIPE, "--json") as process:
        assert process.stdout.readline().startswith("{")
        process.stdout.close()
        wait_for(lambda: process.poll() is not None, 10, "its end")
        assert process.returncode == 0


def test_watch_continues_while_the_node_is_down(cluster):
    node = cluster.nodes[2]
    with watching(cluster, subprocess.PIPE, "--node", node.name) as process:
        assert "term" in process.stdout.readline()
        cluster.kill(node)
        wait_for(
            lambda: "cannot reach the node" in process.stdout.readline(), 20, "that it is gone"
        )
        cluster.restart(node)
        wait_for(lambda: "term" in process.stdout.readline(), 20, "that it is back")
        assert interrupt(process)[0] == 0
