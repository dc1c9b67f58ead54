"""In the directory of a running application, its node is the sole writer, and takes shortcuts."""

import os
import signal
import time

import pytest
from guarded import SHORT_LEASE, commits, tree_bytes, tree_transactions

from harness import LONG, wait_for
from harness.guards import LONG_LEASE, Guard, wait_for_state
from harness.tiers import slow


def test_a_new_file_takes_one_commit(programs, guard_on, settle):
    """The name, the content and the mode of a new file reach the log in one entry."""
    a, b, _ = programs
    guard_on(a.node)
    a("write('first', '')")
    before, folds_before = commits(a.node), tree_transactions(a.node)
    a("""
        for n in range(20):
            with open(f'f{n}', 'x') as f:
                f.write(str(n)); f.flush(); os.fchmod(f.fileno(), 0o600)
                assert f'f{n}' in os.listdir() and read(f'f{n}') == str(n)""")
    folds, entries = tree_transactions(a.node) - folds_before, commits(a.node) - before
    # The records are folded every second, by a transaction and a note of it. The writeback may publish a file early.
    assert 20 + folds <= entries < 28 + 2 * folds
    assert b("[read(f'f{n}') for n in range(20)]") == [str(n) for n in range(20)]
    settle()
    assert b("listing(times=True)") == a("listing(times=True)")


def test_a_new_name_counts_at_once_and_reaches_the_others_without_a_close(programs, guard_on):
    """written-back: a new name exists at once on its node. It reaches the others with a sync or a close, or else within
    5 s."""
    a, b, _ = programs
    guard_on(a.node)
    a("os.mkdir('d'); kept = [open('d/new', 'x')]")
    assert a.errno("open('d/new', 'x')") == "EEXIST" and a.errno("os.rmdir('d')") == "ENOTEMPTY"
    a("kept.append(open('synced', 'x')); os.fsync(os.open('.', os.O_RDONLY))")
    assert b("os.path.exists('synced')")
    a("open('empty', 'x').close()")
    assert b("os.path.exists('empty')")
    a("kept.append(open('emptied', 'x')); open('emptied', 'w').close()")
    assert b("os.path.exists('emptied')")
    a("gone = open('gone', 'x'); gone.write('x'); gone.flush(); os.remove('gone'); gone.close()")
    a("kept += [open(f'd/{n}', 'x') for n in range(20)]")
    wait_for(lambda: b("len(os.listdir('d'))") == 21, 5, "the names of the open files")
    assert b("sorted(os.listdir())") == ["d", "emptied", "empty", "synced"]


def test_a_hard_link_does_not_lead_around_the_grant(directory, programs, guard_on, settle):
    """one-instance: the grant covers all names of a file, even if its first name lies outside the directory."""
    a, b, _ = programs
    outside = f"../{directory}-upload"
    guard_on(a.node)
    b(f"write('{outside}', 'old'); early = open('{outside}', 'ab', 0)")
    a(f"os.link('{outside}', 'inside')")
    settle()
    for name in ("inside", outside):
        for call in (f"write('{name}', '!', 'a')", f"os.chmod('{name}', 0)"):
            assert b.errno(call) == "EROFS", call
    assert b.errno("early.write(b'!'); early.close()") in ("EROFS", "EIO")
    a("write('inside', ' new', 'a')")
    settle()
    assert b(f"read('{outside}')") == "old new"


def test_no_file_belongs_to_two_applications(directory, programs, guard_on):
    """No node could write such a file once they run on different machines."""
    a, _, _ = programs
    name = f"{directory}-other"
    guard_on(a.node)
    other = Guard(a.node, name, *LONG_LEASE, ports=(None, None), command=["sleep", "600"])
    try:
        other.start()
        wait_for_state(a.node, name, "running")
        a(f"os.mkdir('d'); write('f', ''); os.link('f', 'd/link'); write('../{name}/x', '')")
        for call, source in [("os.link", "f"), ("os.rename", "f"), ("os.rename", "d")]:
            assert a.errno(f"{call}('{source}', '../{name}/new')") == "EXDEV", (call, source)
        assert a.errno(f"calls.exchange('../{name}/x', 'f')") == "EXDEV"
        a(f"os.rename('f', 'd/f'); os.rename('d', '../{name}/d')")
    finally:
        other.stop()
        a.node.by_socket(f"/applications/{name}", "DELETE")


def test_a_new_name_survives_a_killed_daemon(cluster, goes_on, programs, guard_on):
    a, b, _ = programs
    guard_on(a.node)
    a("write('old', 'old'); old = open('old')")
    a(f"new = open('new', 'xb', 0); new.write(b'first'); pause_process({a.node.pid})")
    cluster.kill(a.node)
    cluster.restart(a.node)
    a("new.write(b' second'); new.close()")
    assert b("read('new')") == "first second" and a("old.read()") == "old"


@pytest.mark.parametrize("kills", [3, slow(8)])
def test_each_call_is_done_once_while_the_daemon_is_killed(
    cluster, goes_on, programs, guard_on, settle, tmp_path, kills
):
    """no-lost-ack: the kernel resends the requests that create, append and close."""
    a, b, _ = programs
    guard_on(a.node)
    a.begin(f"""
        n = 0
        while not os.path.exists('{tmp_path}/stop'):
            write('new', str(n) * 999, 'x'); os.rename('new', str(n)); write('log', f'{{n}} ', 'a')
            assert read(str(n)) == str(n) * 999; n += 1
        n""")
    for _ in range(kills):
        goal = commits(a.node) + 20
        wait_for(lambda: commits(a.node) > goal, LONG, "work")
        cluster.kill(a.node)
        cluster.restart(a.node)
    (tmp_path / "stop").touch()
    names = list(map(str, range(a.finish()["value"])))
    settle()
    assert b("read('log')").split() == names and b("sorted(os.listdir())") == sorted(
        [*names, "log"]
    )
    assert b(f"all(read(name) == name * 999 for name in {names})")


def test_a_new_file_whose_epoch_has_ended_is_set_aside(cluster, programs, fail_over, set_aside):
    """one-instance, nothing-discarded: after a failover, the unpublished file goes to lost+found, and its close
    fails."""
    a, b, _ = programs
    a("write('first', '')")
    a(f"new = open('new', 'xb', 0); new.write(b'late'); pause_process({a.node.pid})")
    fail_over()
    assert b("os.listdir()") == ["first"]
    b("write('new', 'next', 'x')")
    cluster.resume(a.node)
    wait_for(lambda: set_aside(b, "new") == ["late"], LONG, "its copy")
    assert a.errno("new.close()") == "EIO"
    a.node.barrier()
    assert a("read('new')") == b("read('new')") == "next"


def test_cached_names_end_before_the_next_epoch_is_shown(cluster, directory, programs, fail_over):
    """file-before-row: when the node wakes up, it still believes that it is the sole writer."""
    a, b, _ = programs
    a("write('old', 'x')")
    fail_over()
    # The kernel never caches the absence of a name outside the directory.
    b(f"os.rename('old', 'new'); write('../{directory}.done', '')")
    a.begin(f"""
        while not os.path.exists('../{directory}.done'):
            os.path.exists('new'), os.path.exists('old')
        os.path.exists('new'), os.path.exists('old')""")
    cluster.resume(a.node)
    assert a.finish() == {"value": [True, False]}


def test_an_append_changes_few_pages_and_no_open_version(programs, guard_on):
    """An append is stored as a patch and not as a copy of the last piece, and an open reader keeps its version."""
    a, b, _ = programs
    guard_on(a.node)
    a("lines = [os.urandom(20_000).hex()]; write('log', lines[0])")
    append = "lines.append(os.urandom(50).hex()); write('log', lines[-1], 'a')"
    a(append)
    b("old = open('log')")
    before = tree_bytes(a.node)
    a(f"for _ in range(50): {append}")
    assert tree_bytes(a.node) - before < 100_000, "a copy of the last piece takes 40 KB each time"
    assert b("old.read()") == a("''.join(lines[:2])")
    a(f"for _ in range(300): {append}")
    a("os.truncate('log', os.path.getsize('log') + 9)")
    assert b("read('log')") == a("''.join(lines)") + "\0" * 9


def test_a_lock_and_a_reader_write_nothing_to_the_disk(cluster, programs, guard_on):
    """The sole writer's locks need no lease, so holding one causes no commits. The periodic jobs run every 2 s."""
    a, b, _ = programs
    guard_on(a.node)
    a("write('f', 'x'); flock(lock := open('lock', 'w'), LOCK_EX); lock.flush()")

    def times(*directories):
        paths = [path for directory in directories for path in (directory, *directory.rglob("*"))]
        return {path: os.stat(path).st_mtime_ns for path in paths}

    def is_quiet():
        try:
            before = times(*(node.data for node in cluster.nodes))
            time.sleep(2.5)
            return times(*(node.data for node in cluster.nodes)) == before
        except FileNotFoundError:
            return False

    wait_for(is_quiet, LONG, "data directories that do not change")
    assert b.errno("flock(open('lock'), LOCK_EX | LOCK_NB)") == "EAGAIN"
    changed_ns = (a.node.data / "files").stat().st_mtime_ns
    assert a("read('f')") == "x"
    assert (a.node.data / "files").stat().st_mtime_ns == changed_ns, "no file was created there"


@pytest.mark.slow
def test_a_lock_ends_with_its_node_if_no_epoch_follows(cluster, programs, guard_on):
    """lock-protects: the other nodes begin a lease for the lost node, and end it."""
    a, b, _ = programs
    guard_on(a.node, *SHORT_LEASE)
    a("flock(lock := open('lock', 'w'), LOCK_EX)")
    cluster.pause(a.node)
    began = time.monotonic()
    b("flock(open('lock'), LOCK_EX)", deadline=60)
    assert time.monotonic() - began > 20
    cluster.resume(a.node)
    wait_for(lambda: a.process.poll() == -signal.SIGKILL, LONG, "the end of the holder")


def test_a_lock_is_not_trusted_for_long_without_a_quorum(cluster, programs, guard_on):
    """Although the sole writer's lock has no lease, its holder gets EIO once the quorum has been gone for long."""
    a, b, c = programs
    guard_on(a.node)
    a("flock(lock := open('lock', 'w'), LOCK_EX)")
    cluster.pause(b.node)
    cluster.pause(c.node)
    wait_for(lambda: a.errno("os.ftruncate(lock.fileno(), 0)") == "EIO", LONG, "an error")


def test_a_reader_closes_without_the_daemon(cluster, programs, guard_on):
    a, _, _ = programs
    guard_on(a.node)
    a("write('f', 'x'); reader = open('f')")
    cluster.pause(a.node)
    a("reader.close()")
    cluster.resume(a.node)


def test_the_record_locks_of_a_reader_end_with_its_close(programs, program_on, guard_on):
    """The next lock request does not find the lock of a reader that has closed the file. The kernel reports that close
    only after it has returned."""
    a, _, _ = programs
    guard_on(a.node)
    assert (
        a("""
        import fcntl, struct
        write('f', 'x'); writer = os.open('f', os.O_RDWR)
        whole = struct.pack('hhqqi', fcntl.F_WRLCK, 0, 0, 0, 0)
        found = []
        for turn in range(20):
            reader = os.open('f', os.O_RDONLY); fcntl.lockf(reader, fcntl.LOCK_SH); os.close(reader)
            # The lock of an open file description has another owner than the process.
            if turn % 2:
                found.append(fcntl.fcntl(writer, fcntl.F_OFD_GETLK, whole)[0] == fcntl.F_UNLCK)
            else:
                fcntl.fcntl(writer, fcntl.F_OFD_SETLK, whole)
                fcntl.fcntl(writer, fcntl.F_OFD_SETLK, struct.pack('hhqqi', fcntl.F_UNLCK, 0, 0, 0, 0))
        found""")
        == [True] * 10
    )
    # Closing any descriptor of a file ends the record locks of the process.
    a("fcntl.lockf(writer, fcntl.LOCK_EX); read('f')")
    program_on(a.node)("import fcntl; fcntl.lockf(open('f', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)")


def test_a_file_that_is_being_written_shows_its_newest_attributes(programs, guard_on):
    a, b, _ = programs
    guard_on(a.node)
    a(
        "shown = lambda: (lambda it: [it.st_size, it.st_mtime_ns, it.st_ctime_ns, it.st_mode])(os.stat('f'))"
    )
    b(
        "shown = lambda: (lambda it: [it.st_size, it.st_mtime_ns, it.st_ctime_ns, it.st_mode])(os.stat('f'))"
    )
    sizes, after_close = a("""
        with open('f', 'wb', 0) as file:
            sizes = [file.write(b'abc') and shown()[0] for _ in range(3)]
        [sizes, shown()]""")
    b.node.barrier()
    assert (sizes, after_close) == ([3, 6, 9], b("shown()"))
