"""A flock on a directory holds for the whole cluster, although the kernel does not pass it on."""

import json
import signal
from contextlib import ExitStack

from harness import LONG, Machine, taken_down, wait_for
from harness.notifications import Inbox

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


def test_nodes_that_cannot_see_their_programs_assume_the_lock_and_say_so(program_in, tmp_path):
    """Each node has a PID namespace of its own, as in a container. Its program has only joined its mounts."""

    def confine(node):
        node.start(inside=["unshare", "--pid", "--mount-proc", "--kill-child"])
        # `unshare` does not pass SIGTERM on.
        stack.callback(node.stop, signal.SIGKILL)

    def outsider(node):
        program = program_in(tmp_path)
        program(
            f"os.setns(os.open('/proc/{node.pid}/ns/mnt', os.O_RDONLY)); os.chdir('{node.mount}')"
        )
        stack.callback(program.kill)
        return program

    def unseen():
        problems = n1.by_socket("/cluster")[1]["safety"]["problems"]
        return sorted(one["subject"] for one in problems if one["kind"] == "programs_unseen")

    nodes = [Machine(tmp_path, name) for name in ("n1", "n2")]
    with taken_down(nodes) as (n1, n2), ExitStack() as stack:
        confine(n1.init())
        n2.become_member(n1)
        n2.stop()
        confine(n2)
        assert unseen() == []
        a, b = outsider(n1), outsider(n2)
        wait_for(lambda: not b.errno("os.mkdir('store')"), LONG, "the vote of n2")
        n1.barrier()
        take = "flock(lock := os.open('store', os.O_RDONLY), LOCK_EX | LOCK_NB)"
        a(f"{take}; write('store/first', 'a')")
        n2.barrier()
        assert b.errno(f"{take}; write('store/second', 'b')") == "ENOLCK"
        assert b("read('store/first')") == "a"
        n2.wait_for_log("is outside this node's PID namespace")
        a("os.close(lock)")
        wait_for(lambda: not b.errno("write('store/second', 'b')"), LONG, "the end of the lock")

        wait_for(lambda: unseen() == ["n1", "n2"], LONG, "the problem")
        checks = json.loads(n1.ask_cli("doctor", "--json", check=False).stdout)
        assert [check["state"] for check in checks if check["name"] == "programs"] == ["wrong"]
        with Inbox(n1) as inbox, inbox.incident("programs_unseen", "n2") as message:
            message()
            b.kill()
            n2.stop(signal.SIGKILL)
            n2.start()
