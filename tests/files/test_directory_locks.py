"""flock on a directory, which the kernel does not pass on (Rule 143)."""

from harness import LONG, wait_for

OPEN = "lock = os.open('.', os.O_RDONLY)"


def test_only_one_node_works_under_the_lock_of_a_directory(programs, program_on, settle):
    """The refused calls run at the same time, because each waits for the other node first."""
    a, b, c = programs
    a(
        "write('log', ''); calls.sql('app.db', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t(x)')"
    )
    a("calls.sql('old.db', 'rwc', 'PRAGMA journal_mode = delete', 'CREATE TABLE t(x)')")
    settle()
    attempts = {
        "log.write(b'b')": {"errno": "ENOLCK"},
        "read('log')": {"errno": "ENOLCK"},
        "calls.connect('app.db', 'rw', 'INSERT INTO t VALUES (1)')": {"value": "SQLITE_BUSY"},
        "calls.connect('old.db', 'rw', 'SELECT * FROM t')": {"value": "SQLITE_BUSY"},
    }
    others = [program_on(b.node) for _ in attempts]
    for other in others:
        other("for db in 'app.db', 'old.db': calls.connect(db, 'rw', 'PRAGMA busy_timeout = 0')")
        other(
            "log = open('log', 'ab', 0); calls.connect('app.db', 'rw', 'BEGIN', 'SELECT * FROM t')"
        )
        other(f"{OPEN}; flock(lock, LOCK_SH)")
    a(f"{OPEN}; flock(lock, LOCK_EX | LOCK_NB); log = open('log', 'ab', 0); log.write(b'a')")
    c.begin(f"{OPEN}; flock(lock, LOCK_EX | LOCK_NB); write('second', '')")
    for other, attempt in zip(others, attempts, strict=True):
        other.begin(attempt)
    assert [other.finish() for other in others] == list(attempts.values())
    assert c.finish() == {"errno": "ENOLCK"}
    b("write('without-a-lock', '')")

    # The next holder finds what is still open, and shared locks do not exclude each other.
    a("log.write(b'a'); flock(lock, LOCK_UN)")
    c("flock(lock, LOCK_SH)")
    for reader in (others[0], c):
        assert (
            wait_for(lambda r=reader: r.answer("read('log')").get("value"), LONG, "a turn") == "aa"
        )
    assert not c("os.path.exists('second')")


def test_jobs_under_the_lock_of_a_directory_lose_no_update(programs, settle):
    """Each job either counts, or fails before it has read the counter."""
    programs[0]("write('counter', '0')")
    settle()
    job = "n=$(cat counter) && echo $((n + 1)) > counter"
    scripts = [f"flock . sh -c '{job}'", f"exec 9< . && flock 9 && {job}"]
    for program, script in zip(programs, scripts, strict=False):
        program.begin(f"""
            done = 0
            while done < 10: done += os.system({script!r}) == 0""")
    assert [program.finish() for program in programs[:2]] == [{"value": None}] * 2
    settle()
    assert programs[2]("read('counter')") == "20\n"


def test_the_lock_of_a_directory_outlives_the_daemon_and_its_first_process(
    cluster, goes_on, programs
):
    """The directory is opened before one restart, and its lock is taken in the cluster before another."""
    a, b, _ = programs
    a(OPEN)
    cluster.restart(a.node)
    a("flock(lock, LOCK_EX); write('first', '')")
    a("""
        from subprocess import PIPE, Popen
        heir = Popen(['cat'], stdin=PIPE, pass_fds=[lock])
        os.close(lock)""")
    cluster.restart(a.node)
    assert b.errno(f"{OPEN}; flock(lock, LOCK_EX); write('second', '')") == "ENOLCK"
    a("_ = heir.communicate()")
    wait_for(lambda: not b.errno("write('second', '')"), LONG, "the end of the lock")
