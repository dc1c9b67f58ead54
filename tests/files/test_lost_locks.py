"""A program that has lost its lock is killed, or else changes nothing more on the mount (lock-protects)."""

import os
import signal
from pathlib import Path

import pytest

from harness import LONG, wait_for
from harness.notifications import Inbox
from harness.processes import TIMEOUT_FACTOR

CHANGES = [
    "os.unlink('next')",
    "os.rename('next', 'other')",
    "os.link('next', 'other')",
    "os.symlink('next', 'other')",
    "os.mkdir('other')",
    "os.rmdir('folder')",
    "os.open('other', os.O_CREAT | os.O_WRONLY)",
    "os.open('.', os.O_TMPFILE | os.O_WRONLY)",
    "os.open('next', os.O_TRUNC | os.O_WRONLY)",
    "os.truncate('next', 0)",
    "os.chmod('next', 0o600)",
    "os.chown('next', 1, 1)",
    "os.utime('next', (1, 1))",
    "os.setxattr('next', 'user.x', b'y')",
    "os.chmod('closed.db', 0o600)",
    "os.open('closed.db', os.O_TRUNC | os.O_WRONLY)",
    "os.rename('closed.db', 'other')",
    "os.unlink('closed.db')",
]

# How each database is used when the lock is lost, and how its program then tries to commit.
INSERT = "INSERT INTO t VALUES (1)"
DATABASES = {
    "idle.db": (["PRAGMA busy_timeout = 0"], INSERT, "SQLITE_BUSY"),
    "wal.db": (["BEGIN", INSERT], "COMMIT", "SQLITE_IOERR"),
    "journal.db": (["PRAGMA journal_mode = delete", "BEGIN", INSERT], "COMMIT", "SQLITE_IOERR"),
}


@pytest.fixture(scope="module")
def shared_cluster(short_lease_cluster):
    return short_lease_cluster


def create(program, name):
    program(f"calls.sql('{name}', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t(x)')")


def rows(program, name):
    return program(f"calls.sql('{name}', 'rw', 'SELECT count(*) FROM t')")[0][0]


def lost_locks(node):
    problems = node.by_socket("/cluster")[1]["safety"]["problems"]
    return [problem["subject"] for problem in problems if problem["kind"] == "lock_lost"]


def is_running(pid):
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_the_holder_of_a_lost_lock_is_killed(cluster, programs, program_on, settle):
    """The holders lock a file, lock a directory, and have a child lock a file as `flock 9` does. The first one has a child
    with the lock, and one without. Another program has the file open, and no lock."""
    a, b, _ = programs
    in_directory, script, bystander = (program_on(a.node) for _ in range(3))
    heir, other_child = a("""
        from subprocess import Popen
        os.mkdir('locked'); flock(lock := open('lock', 'w'), LOCK_EX)
        children = [Popen(['sleep', '600'], pass_fds=kept) for kept in ([lock.fileno()], [])]
        [child.pid for child in children]""")
    try:
        in_directory("flock(lock := os.open('locked', os.O_RDONLY), LOCK_EX); write('seen', '')")
        script("os.dup2(os.open('script-lock', os.O_CREAT | os.O_WRONLY), 99)")
        assert script("os.spawnlp(os.P_WAIT, 'flock', 'flock', '99')") == 0
        bystander("lock = open('lock')")
        settle()
        cluster.pause(a.node)
        b("flock(lock := open('lock'), LOCK_EX)", deadline=LONG)
        cluster.heal()
        for holder in (a, in_directory, script):
            assert holder.process.wait(LONG * TIMEOUT_FACTOR) == -signal.SIGKILL
        wait_for(lambda: not is_running(heir), LONG, "the end of the child")
        assert is_running(other_child)
        bystander("write('own', '')")
        wait_for(lambda: not lost_locks(b.node), LONG, "a safety without lost locks")
    finally:
        for pid in filter(is_running, (heir, other_child)):
            os.kill(pid, signal.SIGKILL)


def test_the_holder_of_a_lost_lock_changes_nothing(cluster, programs, program_on, settle, tmp_path):
    """Three programs lose their locks: of a file, of a directory, and one that a process has only inherited."""
    a, b, _ = programs
    in_directory, bystander = program_on(a.node), program_on(a.node)
    for program in (a, in_directory):
        program("calls.become_unkillable()")
    a("os.mkdir('folder'); os.mkdir('locked'); write('next', 'first')")
    for name in [*DATABASES, "closed.db"]:
        create(a, name)
    a("flock(lock := open('lock', 'w'), LOCK_EX)")
    in_directory("flock(lock := os.open('locked', os.O_RDONLY), LOCK_EX); read('next')")
    go, result = tmp_path / "go", tmp_path / "result"
    heir = f"timeout {LONG} sh -c 'until test -e {go}; do sleep 0.05; done'; rm next; echo $? > {result}"
    a.sh(f'exec flock inherited sh -c "$(cat <<\\END\n({heir}) > /dev/null 2>&1 &\nEND\n)"')
    for name, (statements, _, _) in DATABASES.items():
        assert isinstance(a(f"calls.connect('{name}', 'rw', *{statements})"), list)
    settle()
    cluster.pause(a.node)
    b("flock(lock := open('lock'), LOCK_EX); write('next', 'second')", deadline=LONG)
    before = b("listing(times=True)")
    cluster.heal()

    go.touch()
    for name, (_, statement, error) in DATABASES.items():
        assert a(f"calls.connect('{name}', 'rw', '{statement}')") == error, name
        assert a(f"calls.connect('{name}', 'rw', 'SELECT count(*) FROM t')") == [[0]], name
    for program in (a, in_directory):
        assert {change: program.errno(change) for change in CHANGES} == dict.fromkeys(
            CHANGES, "EIO"
        )
    assert wait_for(lambda: result.exists() and result.read_text(), LONG, "the heir") == "1\n"
    settle()
    assert b("listing(times=True)") == before
    assert a("read('next')") == "second"
    assert wait_for(lambda: lost_locks(b.node), LONG, "the problem") == [a.node.name]

    bystander(f"os.mkdir('own'); calls.sql('closed.db', 'rw', '{INSERT}')")
    a("flock(lock, LOCK_UN); os.mkdir('after')")
    for name in DATABASES:
        # Without a busy timeout, a write lock that takes longer than `write.lock_wait` is SQLITE_BUSY too.
        a(f"calls.connect('{name}', 'rw', 'PRAGMA busy_timeout = 10000')")
        assert a(f"calls.connect('{name}', 'rw', '{INSERT}')") == []
    in_directory("flock(lock, LOCK_UN)")
    wait_for(lambda: not in_directory.errno("os.rmdir('folder')"), LONG, "the end of the lock")
    settle()
    assert [rows(b, name) for name in [*DATABASES, "closed.db"]] == [1] * 4
    wait_for(lambda: not lost_locks(b.node), LONG, "the end of the problem")


def test_a_lost_lock_stops_its_holder_in_the_directory_of_an_application(
    cluster, directory, guard_on, programs, settle
):
    """There, changes are records and no transactions."""
    a, b, _ = programs
    guard_on(a.node)
    a("calls.become_unkillable()")
    a(f"write('next', ''); flock(lock := open('../{directory}.lock', 'w'), LOCK_EX)")
    settle()
    cluster.pause(a.node)
    b(f"flock(lock := open('../{directory}.lock'), LOCK_EX)", deadline=LONG)
    cluster.heal()
    changes = ["os.unlink('next')", "write('other', '')", "os.chmod('next', 0o600)"]
    assert [a.errno(change) for change in changes] == ["EIO"] * 3
    a("flock(lock, LOCK_UN); os.unlink('next')")


def test_a_commit_that_waits_for_a_quorum_does_not_outlast_the_lock(cluster, programs, settle):
    a, b, c = programs
    a("calls.become_unkillable()")
    create(a, "bills.db")
    a("flock(lock := open('lock', 'w'), LOCK_EX)")
    a(f"calls.connect('bills.db', 'rw', 'BEGIN', '{INSERT}')")
    settle()
    cluster.pause(b.node)
    # A paused leader would find the transaction in its socket.
    cluster.kill(c.node)
    a.begin("calls.connect('bills.db', 'rw', 'COMMIT')")
    wait_for(lambda: a.node.by_socket("/cluster")[1]["quorum"]["ok"] is False, LONG, "no quorum")
    cluster.pause(a.node)
    cluster.resume(b.node)
    cluster.restart(c.node)
    wait_for(lambda: not b.errno("flock(lock := open('lock'), LOCK_EX)"), LONG, "the lock")
    assert rows(b, "bills.db") == 0
    cluster.heal()
    assert a.finish() == {"value": "SQLITE_IOERR"}
    a("flock(lock, LOCK_UN); calls.connect('bills.db', 'rw', 'BEGIN IMMEDIATE', 'COMMIT')")
    settle()
    assert rows(b, "bills.db") == 0


def test_a_receiver_hears_of_a_lost_lock_whose_holder_cannot_be_killed(cluster, programs, settle):
    a, b, _ = programs
    with Inbox(b.node) as inbox, inbox.incident("lock_lost", a.node.name) as message:
        a("calls.become_unkillable(); flock(lock := open('lock', 'w'), LOCK_EX)")
        settle()
        cluster.pause(a.node)
        b("flock(lock := open('lock'), LOCK_EX)", deadline=LONG)
        cluster.heal()
        message()
        a("flock(lock, LOCK_UN)")
