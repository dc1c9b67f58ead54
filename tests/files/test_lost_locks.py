"""A program that has lost its lock changes nothing more on the mount (lock-protects, Rule 142)."""

import pytest

from harness import LONG, wait_for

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
def shared_cluster(make_cluster, settings):
    """Its nodes have a lease of 3 s, so the others end their locks after 4 s."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LITEFS_PY_DEV_LEASE_MS", "3000")
        return make_cluster(settings=settings)


def create(program, name):
    program(f"calls.sql('{name}', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t(x)')")


def rows(program, name):
    return program(f"calls.sql('{name}', 'rw', 'SELECT count(*) FROM t')")[0][0]


def test_the_holder_of_a_lost_lock_changes_nothing(cluster, programs, program_on, settle, tmp_path):
    """Three programs lose their locks: of a file, of a directory, and one that a process has only inherited."""
    a, b, _ = programs
    in_directory, bystander = program_on(a.node), program_on(a.node)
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

    bystander(f"os.mkdir('own'); calls.sql('closed.db', 'rw', '{INSERT}')")
    a("flock(lock, LOCK_UN); os.mkdir('after')")
    for name in DATABASES:
        assert a(f"calls.connect('{name}', 'rw', '{INSERT}')") == []
    in_directory("flock(lock, LOCK_UN)")
    wait_for(lambda: not in_directory.errno("os.rmdir('folder')"), LONG, "the end of the lock")
    settle()
    assert [rows(b, name) for name in [*DATABASES, "closed.db"]] == [1] * 4


def test_a_lost_lock_stops_its_holder_in_the_directory_of_an_application(
    cluster, directory, guard_on, programs, settle
):
    """There, changes are records and no transactions."""
    a, b, _ = programs
    guard_on(a.node)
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
