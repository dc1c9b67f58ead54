"""flock and lockf, for the whole cluster."""

import os
import signal
import time
from contextlib import suppress

import pytest

from harness import LONG, run, shell, wait_for
from harness.processes import TIMEOUT_FACTOR, helper_of, pause_process
from harness.tiers import pairs

TRY = "flock(f := open('job', 'a'), LOCK_EX | LOCK_NB)"


@pytest.mark.parametrize("lock", ["flock", "lockf"])
def test_a_counter_under_a_lock_loses_no_update(programs, settle, lock):
    programs[0]("write('counter', '0')")
    settle()
    for program in programs:
        program.begin(f"""
            for round in range(40):
                with open('counter', 'r+b', 0) as f:
                    f.read(); {lock}(f, LOCK_EX); f.seek(0)
                    n = int(f.read()); f.seek(0); f.write(b'%d' % (n + 1))
                    if round % 2: {lock}(f, LOCK_UN)""")
    assert [program.finish(60) for program in programs] == [{"value": None}] * 3
    settle()
    assert programs[0]("read('counter')") == "120"


def test_lock_ranges_and_kinds_conflict_across_nodes(programs):
    a, b, c = programs
    for program in programs:
        program("f = open('f', 'a+')")
    a("lockf(f, LOCK_EX, 10); lockf(f, LOCK_UN, 2, 4); flock(f, LOCK_SH)")
    b("lockf(f, LOCK_EX | LOCK_NB, 2, 4); flock(f, LOCK_SH | LOCK_NB)")
    assert c.errno("lockf(f, LOCK_SH | LOCK_NB, 1, 6)") == "EAGAIN"
    assert b.errno("flock(f, LOCK_EX | LOCK_NB)") == "EAGAIN"
    # That has cost b its shared lock. And any close ends a process's lockf.
    a("flock(f, LOCK_EX | LOCK_NB); read('f')")
    c("lockf(f, LOCK_SH | LOCK_NB, 1, 6)")


@pytest.mark.parametrize("is_database", [False, True])
def test_a_job_runs_once_and_a_waiter_can_be_ended(programs, is_database):
    a, b, c = programs
    if is_database:
        shell(a.directory / "job", "CREATE TABLE t(x)")
    a(TRY)
    assert b.errno(TRY) == "EAGAIN"
    assert b.sh("flock --wait 0.2 job true", check=False).returncode == 1
    assert b.sh("timeout -s KILL 0.3 flock job true; true", check=False).returncode == 137
    c.begin("flock(f := open('job'), LOCK_EX)")
    a.kill()
    assert c.finish() == {"value": None}


def test_a_lock_outlives_the_daemon_and_ends_with_the_node(
    cluster, programs, program_on, settle, set_aside
):
    """lock-protects: a lock survives a restart of the daemon, and ends with the lease of a paused node. The lease has
    the length that it has in production."""
    a, b, c = programs
    a(TRY)
    c("flock(f := open('other', 'a'), LOCK_EX)")
    cluster.kill(a.node)
    cluster.restart(a.node)
    assert b.errno(TRY) == "EAGAIN"
    a("import signal; flock(state := open('state', 'wb', 0), LOCK_EX)")
    # The program itself stops the daemon, so that no writeback comes in between.
    a(f"state.write(b'late'); pause_process({a.node.pid})")
    cluster.pause(a.node)
    began = time.monotonic()
    b("flock(f, LOCK_EX); write('state', 'next')", deadline=60)
    assert time.monotonic() - began > 15
    assert b.errno("flock(open('other'), LOCK_EX | LOCK_NB)") == "EAGAIN", "that one is renewed"
    cluster.resume(a.node)
    assert a.process.wait(LONG * TIMEOUT_FACTOR) == -signal.SIGKILL
    wait_for(lambda: set_aside(b, "state") == ["late"], 30, "its copy")
    settle()
    assert program_on(a.node)("read('state')") == "next"


def test_a_lock_shows_the_newest_version_if_the_daemon_dies_before_it_tells_the_kernel(
    cluster, goes_on, programs, settle
):
    """A daemon that resumes a mount treats the cached pages of open files as outdated. The daemon drops the kernel's
    pages through its helper process, which is stopped here."""
    a, b, _ = programs
    a("write('counter', '1')")
    descriptor = a("f = os.open('counter', os.O_RDWR); os.pread(f, 1, 0); f")
    settle()
    b("write('counter', '2', 'r+'); os.utime('counter', (1, 1))")
    settle()
    (helper,) = helper_of(a.node)
    pause_process(helper)
    try:
        a.begin("flock(f, LOCK_EX); os.pread(f, 1, 0).decode()")
        opened = f"/proc/{a.process.pid}/fd/{descriptor}"
        wait_for(
            lambda: run("stat", "-Lc%Y", opened).stdout == "1\n", 20, "the daemon's new version"
        )
        cluster.kill(a.node)
    finally:
        with suppress(ProcessLookupError):
            os.kill(helper, signal.SIGKILL)
    cluster.restart(a.node)
    assert a.finish() == {"value": "2"}


def test_records_that_two_nodes_lock_are_both_updated(programs, settle, set_aside):
    """newest-wins, lock-protects: both programs have their locks at the same time."""
    a, b, c = programs
    a("write('records', '0000')")
    settle()
    for program, offset in [(a, 0), (b, 2)]:
        program(f"f = os.open('records', os.O_RDWR); lockf(f, LOCK_EX, 2, {offset})")
    a("os.pwrite(f, b'aa', 0)")
    b("os.pwrite(f, b'bb', 2)")
    for program in (a, b):
        program("lockf(f, LOCK_UN)")
    assert c("lockf(f := open('records'), LOCK_SH); f.read()") == "aabb"
    assert set_aside(c, "records") == []


@pairs(lock=["flock", "lockf"], locked=["counter", "another"], is_mapped=[True, False])
def test_a_lock_protects_a_file_that_stays_open(programs, settle, lock, locked, is_mapped):
    """lock-protects: two nodes count in turns, and neither syncs nor closes the counter."""
    a, b, c = programs
    a("write('counter', bytes(4096)); write('another', '')")
    settle()
    increment = "os.pwrite(counter, bytes([n := os.pread(counter, 1, 0)[0] + 1]), 0)"
    for program in (a, b):
        program("counter = os.open('counter', os.O_RDWR); another = os.open('another', os.O_RDWR)")
        if is_mapped:
            program("mapping = mmap.mmap(counter, 4096); mapping[0]")
            increment = "mapping[0] = n = mapping[0] + 1"
    turn = f"{lock}({locked}, LOCK_EX); {increment}; {lock}({locked}, LOCK_UN); n"
    assert [program(turn) for program in [a, b] * 5] == list(range(1, 11))
    settle()
    assert c("ord(read('counter')[0])") == 10


@pytest.mark.parametrize("lock", ["flock", "lockf"])
def test_a_close_that_ends_a_lock_publishes_other_files_first(programs, settle, lock):
    """lock-protects: one of the files is written by a child of the holder, which keeps it open."""
    a, b, _ = programs
    a("write('job', ''); write('state', 'old'); write('output', 'old')")
    settle()
    a(f"{lock}(job := open('job', 'r+'), LOCK_EX)")
    b.begin(f"{lock}(job := open('job', 'r+'), LOCK_EX); read('state'), read('output')")
    a("state = open('state', 'r+b', 0); state.write(b'new')")
    a("""
        import sys
        from subprocess import PIPE, Popen
        code = "f = open('output', 'wb', 0); f.write(b'done'); print(flush=True); input()"
        child = Popen([sys.executable, '-c', code], stdin=PIPE, stdout=PIPE)
        _ = child.stdout.readline()""")
    a("job.close()")
    assert b.finish() == {"value": ["new", "done"]}
    a("_ = child.communicate(b'end')")


def check_waiters(programs, program_on, count):
    a, b, _ = programs
    waiters = program_on(a.node)
    a(f"{TRY}; flock(busy := open('busy', 'a'), LOCK_EX)")
    threads = f"/proc/{a.node.pid}/task"
    before = len(os.listdir(threads))
    waiters(f"waiters = calls.Waiters('busy', {count})")
    # The daemon's pools may grow by a few threads for any work.
    assert len(os.listdir(threads)) < before + 16
    used = a.node.cpu()
    # This waits for nothing. It is the span over which the processor time is measured.
    time.sleep(1)
    assert a.node.cpu() - used < 0.3
    assert waiters("waiters.turns") == []
    a("busy.close()")
    assert waiters("waiters.join()", deadline=count / 5) == list(range(count))
    assert b.errno(TRY) == "EAGAIN", "the node has lost another lock"
    a("f.write('still held'); f.close()")


@pytest.mark.slow
def test_500_waiters_cost_no_threads_and_get_the_lock_in_turn(programs, program_on):
    """lock-protects: the load does not end the node's lease either."""
    check_waiters(programs, program_on, 500)


@pytest.mark.slow
def test_5000_waiters_cost_no_threads_and_get_the_lock_in_turn(programs, program_on):
    """lock-protects: the load does not end the node's lease either."""
    check_waiters(programs, program_on, 5000)


@pytest.mark.parametrize("removed_by", [None, 0, 1])
def test_a_file_without_a_name_outlives_the_lock_that_it_was_written_under(
    programs, settle, removed_by
):
    """It comes from O_TMPFILE, or a program on the same node or on another one removes it."""
    a = programs[0]
    if removed_by is None:
        a("scratch = os.open('.', os.O_RDWR | os.O_TMPFILE)")
    else:
        a("scratch = os.open('scratch', os.O_RDWR | os.O_CREAT)")
        settle()
        programs[removed_by]("os.unlink('scratch')")
    a("flock(lock := open('lock', 'w'), LOCK_EX); os.write(scratch, b'work'); flock(lock, LOCK_UN)")
    a("flock(lock, LOCK_EX); flock(lock, LOCK_UN); os.write(scratch, b' and more')")
    assert a("os.pread(scratch, 99, 0).decode()") == "work and more"
    a("os.close(scratch)")


def test_a_file_that_all_nodes_create_and_remove_can_always_be_opened(programs):
    """As a lock file is. An open can lose several races in a row, and the kernel retries it only once after ESTALE."""
    for program in programs:
        program.begin("""
            for _ in range(50):
                os.close(os.open('file', os.O_CREAT | os.O_RDWR))
                calls.remove('file')""")
    assert [program.finish() for program in programs] == [{"value": None}] * 3
