"""Nodes that lose their majority, their lease or their life while they have unpublished writes."""

import errno

import pytest

from harness import LONG, wait_for
from harness.isolation import end_mount


@pytest.fixture(scope="module")
def shared_cluster(short_lease_cluster):
    return short_lease_cluster


def wait_for_no_drafts(node):
    def has_none():
        return node.by_socket("/cluster")[1]["unpublished_files"] == []

    wait_for(has_none, 30, f"the end of the drafts of {node}")


def wait_for_no_majority(node):
    def has_none():
        return node.by_socket("/cluster")[1]["quorum"]["ok"] is False

    wait_for(has_none, 10, f"{node} to miss its majority")


def test_a_failed_close_loses_against_newer_acknowledged_writes(
    cluster, programs, program_on, settle, set_aside
):
    """newest-wins: that holds for an overwrite, for another range of the file, and for an append."""
    a, b, c = programs
    modes = {"counter": "r+b", "ranges": "r+b", "log": "ab"}
    b("write('counter', '0'); write('ranges', '. .'); write('log', '1 ')")
    settle()
    writers = {name: program_on(a.node) for name in modes}
    for name, writer in writers.items():
        writer(f"f = open('{name}', '{modes[name]}', 0)")
    for other in (b, c):
        cluster.pause(other.node)
    # From now on the node proposes nothing that the others could commit when they wake up.
    wait_for_no_majority(a.node)
    with a.node.impatient():
        for name, text in [("counter", "1"), ("ranges", "a"), ("log", "2 ")]:
            writers[name].begin(f"f.write(b'{text}'); f.close()")
        assert [writer.finish() for writer in writers.values()] == [{"errno": "EIO"}] * 3
    cluster.pause(a.node)
    for other in (b, c):
        cluster.resume(other.node)
    cluster.leader()
    settle()
    b("write('counter', '5', 'r+')")
    b("with open('ranges', 'r+b') as f: f.seek(2); f.write(b'b')")
    b("write('log', '3 ', 'a')")
    cluster.heal()
    wait_for_no_drafts(a.node)
    settle()
    for program in programs:
        assert program("read('counter'), read('ranges'), read('log')") == ["5", ". b", "1 3 "]
    assert (set_aside(c, "counter"), set_aside(c, "ranges")) == (["1"], ["a ."])
    assert set_aside(c, "log") in (["2 "], ["1 2 "])


@pytest.mark.parametrize("is_rebooted", [False, True])
def test_late_appends_of_a_dead_node_do_not_follow_newer_ones(
    cluster, programs, program_on, settle, set_aside, is_rebooted
):
    """newest-wins: the next daemon either takes the mount over, or begins without one."""
    a, b, _ = programs
    a("import signal; log = open('log', 'ab', 0); log.write(b'1'); log.write(b' '); os.fsync(log)")
    # The program itself stops the daemon, so that no writeback comes in between.
    a(f"log.write(b'2 '); pause_process({a.node.pid})")
    cluster.kill(a.node)
    # Its end waits for the mount.
    a.process.kill()
    if is_rebooted:
        end_mount(a.node.mount)
    settle()
    b("write('log', '3 ', 'a')")
    cluster.heal()
    wait_for_no_drafts(a.node)
    settle()
    assert b("read('log')") == program_on(a.node)("read('log')") == "1 3 "
    assert set_aside(b, "log") in (["2 "], ["1 2 "])


def test_a_log_that_is_synced_after_each_append_loses_no_append(cluster, programs, settle):
    """written-back: the machine is lost between an append and its fsync."""
    a, b, _ = programs
    a("import signal; log = open('log', 'ab', 0); log.write(b'1 '); os.fsync(log)")
    a(f"log.write(b'2 '); pause_process({a.node.pid})")
    cluster.pause(a.node)
    settle()
    found = b("read('log')")
    cluster.resume(a.node)
    assert found == "1 2 "


def test_a_process_whose_lease_has_ended_publishes_nothing(
    cluster, programs, program_on, settle, set_aside
):
    """lock-protects: that holds for the locked file and for other files, also if the next holder leaves them alone."""
    a, b, _ = programs
    bystander = program_on(a.node)
    names = ["locked", "changed", "untouched"]
    a(f"for name in {names}: write(name, 'old.')")
    a(f"import signal; files = [open(name, 'r+b', 0) for name in {names}]")
    a("calls.become_unkillable(); flock(files[0], LOCK_EX)")
    settle()
    # The program itself stops the daemon, so that no writeback comes in between.
    a(f"[file.write(b'late') for file in files]; pause_process({a.node.pid})")
    cluster.pause(a.node)
    b("flock(lock := open('locked'), LOCK_EX); write('changed', 'next')", deadline=60)
    cluster.resume(a.node)
    # All writes come first, because closing the first file releases the lock.
    for call in ("write(b'r')", "close()"):
        assert [a.errno(f"files[{number}].{call}") for number in range(3)] == ["EIO"] * 3, call
    wait_for(lambda: [set_aside(b, name) for name in names] == [["late"]] * 3, 30, "the drafts")
    cluster.heal()
    bystander("write('own', 'written')")
    settle()
    for program in (b, bystander):
        texts = program(f"[read(name) for name in {[*names, 'own']}]")
        assert texts == ["old.", "next", "old.", "written"]


def test_the_next_daemon_knows_that_a_process_has_lost_its_lock(
    cluster, goes_on, programs, program_on, settle
):
    """lock-protects: one process locks by itself, and the other as a script does, with `flock 9`."""
    a, b, _ = programs
    script = program_on(a.node)
    for program in (a, script):
        program("calls.become_unkillable()")
    a("write('counter', '1'); flock(lock := open('lock', 'w'), LOCK_EX)")
    script("os.dup2(os.open('script-lock', os.O_CREAT | os.O_WRONLY), 99)")
    assert script("os.spawnlp(os.P_WAIT, 'flock', 'flock', '99')") == 0
    settle()
    warning = "a program has lost its lock"
    warnings = a.node.log().count(warning)
    cluster.pause(a.node)
    b("flock(lock := open('lock'), LOCK_EX); write('counter', '5', 'r+')", deadline=60)
    cluster.heal()
    wait_for(lambda: a.node.log().count(warning) > warnings + 1, 30, "the loss of the locks")
    cluster.restart(a.node)
    assert [one.errno("write('counter', '2', 'r+')") for one in (a, script)] == ["EIO"] * 2
    a.answer("lock.close()")
    wait_for(lambda: not a.errno("write('own', 'written')"), 30, "a write without the lock")
    settle()
    assert b("read('counter')") == "5"


def test_readers_go_on_when_the_majority_is_lost_during_a_mkdir(
    cluster, programs, program_on, settle, tmp_path, measured
):
    """readers-go-on: the kernel locks a directory during a mkdir, and programs keep making directories beside the database."""
    a, b, c = programs
    a("calls.sql('app.db', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t AS SELECT 7')")
    settle()
    makers = [program_on(a.node) for _ in range(4)]
    for other in (b, c):
        cluster.pause(other.node)
    for number, maker in enumerate(makers):
        maker.begin(f"""
            import time
            errors = set()
            while not errors or not os.path.exists('{tmp_path}/stop'):
                try: os.mkdir('folder-{number}')
                except OSError as error: errors.add(error.errno); time.sleep(0.01)
            list(errors)""")
    try:
        reads = a(
            """
            import time
            def timed_read():
                began = time.monotonic()
                return calls.sql('app.db', 'rw', 'SELECT * FROM t'), time.monotonic() - began
            [timed_read() for _ in range(30)]""",
            deadline=LONG,
        )
    finally:
        (tmp_path / "stop").touch()
    assert [rows for rows, _ in reads] == [[[7]]] * 30
    assert [maker.finish() for maker in makers] == [{"value": [errno.EIO]}] * 4
    measured(
        f"the slowest read beside a mkdir without a majority: {max(s for _, s in reads):.1f} s"
    )
