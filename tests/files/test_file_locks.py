"""flock and lockf, for the whole cluster."""

import time

import pytest

from harness import shell, wait_for

TRY = "flock(f := open('job', 'a'), LOCK_EX | LOCK_NB)"


@pytest.mark.parametrize("lock", ["flock", "lockf"])
def test_a_counter_under_a_lock(programs, settle, lock):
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


def test_ranges_and_kinds(programs):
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
        shell(a.folder / "job", "CREATE TABLE t(x)")
    a(TRY)
    assert b.errno(TRY) == "EAGAIN"
    assert b.sh("flock --wait 0.2 job true", check=False).returncode == 1
    assert b.sh("timeout -s KILL 0.3 flock job true; true", check=False).returncode == 137
    c.begin("flock(f := open('job'), LOCK_EX)")
    a.kill()
    assert c.finish() == {"value": None}


def test_a_lock_outlives_the_daemon_and_ends_with_the_node(cluster, programs, settle):
    """Rule 37."""
    a, b, c = programs
    a(TRY)
    c("flock(f := open('other', 'a'), LOCK_EX)")
    cluster.kill(a.node)
    cluster.restart(a.node)
    assert b.errno(TRY) == "EAGAIN"
    a("flock(state := open('state', 'wb', 0), LOCK_EX); state.write(b'late')")
    cluster.pause(a.node)
    began = time.monotonic()
    b("flock(f, LOCK_EX); write('state', 'next')", deadline=60)
    assert time.monotonic() - began > 15
    assert b.errno("flock(open('other'), LOCK_EX | LOCK_NB)") == "EAGAIN", "that one is renewed"
    cluster.resume(a.node)
    assert a.errno("state.write(b'r')") == a.errno("state.close()") == "EIO"
    wait_for(
        lambda: b.sh("cat ../lost+found/*-state", check=False).stdout == "late", 30, "its copy"
    )
    settle()
    assert a("read('state')") == "next"
