"""A connection to a database file that is bound alone into a container must not use a WAL there. Connections that only
look like that have to work."""

import os
import signal
from pathlib import Path

import pytest

from harness import LONG, end_process, wait_for
from harness.processes import spawn
from harness.programs import PROGRAM

COUNT = "SELECT count(*) FROM t"
INSERT = "INSERT INTO t VALUES (1)"
CLONE_NEWNS = 0x20000


def bind_alone(program, place):
    """Binds the program's `app.db` to a place that only it sees, and returns that."""
    bound = place / "bound.db"
    bound.touch()
    program(f"calls.checked(calls.LIBC.unshare({CLONE_NEWNS}))")
    assert program(f"os.system('mount --make-rprivate / && mount --bind app.db {bound}')") == 0
    return str(bound)


def on(program, name, *statements):
    return program(f"calls.connect({name!r}, 'rw', *{statements})")


def write_until_wal_mode(program):
    """The node switches a database that was copied in after its first write."""
    assert program(f"calls.sql('app.db', 'rw', {INSERT!r}, {COUNT!r})") == [[6]]
    wait_for(lambda: program("open('app.db', 'rb').read()[18]") == 2, LONG, "WAL mode")


def check_bound_file(container, other, place, *, has_threads=False, mapped_bytes=0):
    bound = bind_alone(container, place)
    if has_threads:
        container("import threading; threading.Thread(target=threading.Event().wait).start()")
    assert on(container, bound, f"PRAGMA mmap_size = {mapped_bytes}", COUNT) == [[5]]
    assert on(container, bound, INSERT) == "SQLITE_IOERR"
    write_until_wal_mode(other)
    for _ in range(1 if has_threads else 3):
        # Another reader fills the kernel's cache.
        assert other(f"calls.sql('app.db', 'rw', {COUNT!r})") == [[6]]
        assert on(container, bound, INSERT) == "SQLITE_IOERR"
    assert not Path(f"{bound}-wal").exists()


@pytest.mark.parametrize("habits", [{}, {"has_threads": True}, {"mapped_bytes": 1 << 20}], ids=str)
def test_a_bound_file_that_was_read_before_the_switch_to_wal_commits_nothing(
    cluster, program_on, samples, tmp_path, habits
):
    node = cluster.followers()[0]
    container, other = program_on(node), program_on(node)
    other(f"shutil.copy('{samples}/rollback', 'app.db')")
    check_bound_file(container, other, tmp_path, **habits)
    node.wait_for_log("Bind the directory")


@pytest.fixture(scope="module")
def confined_node(tmp_path_factory):
    """A node that has its own PID namespace, as in a container. Returns its mount, and its first process."""
    directory = tmp_path_factory.mktemp("confined") / "dev"
    alone = ["unshare", "--pid", "--mount-proc", "--kill-child"]
    command = [PROGRAM, "dev", "--dir", directory, "--nodes", "1"]
    parent = spawn(*alone, *command, log=directory.with_suffix(".log"))
    try:
        wait_for((directory / "ready.json").exists, 60, "ready.json")
        first = int(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text())
        yield directory / "n1" / "mount", first
        os.kill(first, signal.SIGTERM)
        end_process(parent, 60)
    finally:
        parent.kill()
        parent.wait()


@pytest.fixture
def outsider(confined_node, program_in, samples, tmp_path):
    """Starts programs on that node's mount which the node cannot see. Their directory has a copied database."""
    mount, first = confined_node

    def start():
        program = program_in(tmp_path)
        program(f"""
            calls.checked(calls.LIBC.setns(os.open('/proc/{first}/ns/mnt', os.O_RDONLY), {CLONE_NEWNS}))
            os.makedirs('{mount / tmp_path.name}', exist_ok=True)
            os.chdir('{mount / tmp_path.name}')""")
        return program

    start()(f"shutil.copy('{samples}/rollback', 'app.db')")
    return start


def test_a_bound_file_commits_nothing_if_the_node_cannot_see_its_program(outsider, tmp_path):
    check_bound_file(outsider(), outsider(), tmp_path)


def test_connections_that_the_node_cannot_see_follow_the_switch_to_wal(outsider):
    """The second connection reads under the lock of the first, so the node does not learn of it."""
    program, other = outsider(), outsider()
    assert on(program, "app.db", "BEGIN IMMEDIATE", INSERT) == []
    assert on(program, "./app.db", COUNT) == [[5]]
    assert on(program, "app.db", "COMMIT") == []
    wait_for(lambda: other("open('app.db', 'rb').read()[18]") == 2, LONG, "WAL mode")
    assert on(program, "./app.db", COUNT) == on(program, "app.db", COUNT) == [[6]]
    assert on(program, "./app.db", INSERT, "PRAGMA integrity_check") == [["ok"]]
