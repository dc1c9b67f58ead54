"""One file that programs on several nodes write."""

import os
import select
from collections import Counter

import pytest

from harness import LONG, wait_for


def test_a_writer_starts_from_the_newest_version(programs, settle, set_aside):
    """newest-wins: each part of an upload goes to another node, and no barrier comes between them."""
    programs[0]("write('upload', '')")
    settle()
    for number in range(90):
        size = programs[number % 3](f"""
            with open('upload', 'r+b', 0) as f:
                size = len(f.read()); f.seek({number * 5000}); f.write(b'{number:5}' * 1000)
            size""")
        assert size == number * 5000
    settle()
    assert programs[0]("read('upload') == ''.join(f'{n:5}' * 1000 for n in range(90))")
    assert set_aside(programs[0], "upload") == []


def test_writes_to_different_ranges_all_survive(programs, settle, set_aside):
    """newest-wins: the ranges are neighbours in one page, lie in different pieces, and extend the file."""
    programs[0]("write('f', '.' * 200_000)")
    settle()
    for program in programs:
        program("f = os.open('f', os.O_WRONLY)")
    expected = bytearray(b"." * 200_006)
    for who, program in enumerate(programs):
        for offset in (10 + 2 * who, 65_535 * (who + 1), 200_000 + 2 * who):
            program(f"os.pwrite(f, b'{who}{who}', {offset})")
            expected[offset : offset + 2] = b"%d%d" % (who, who)
    for program in reversed(programs):
        program("os.close(f)")
    settle()
    for program in programs:
        assert program("read('f')").encode() == expected
    assert set_aside(programs[0], "f") == []


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_of_two_whole_files_the_last_close_wins(programs, before_writeback, set_aside, mode):
    """newest-wins: that is no conflict. The first writer has also created the file."""
    a, b, _ = programs

    def contest(name):
        a(f"f = open('{name}', '{mode}', 0); f.write(b'later')")
        b(f"write('{name}', 'first, and longer')")
        a("f.close()")

    name, _ = before_writeback(lambda name: None, contest)
    assert a(f"read('{name}')") == "later"
    assert set_aside(a, name) == []


@pytest.mark.parametrize("size", [5, 70_000])
def test_one_line_of_cron_on_all_machines_is_no_conflict(
    programs, before_writeback, settle, set_aside, size
):
    """newest-wins: each program empties the file before any other has closed it."""

    def contest(name):
        for letter, program in zip("abc", programs, strict=True):
            program(f"f = open('{name}', 'wb', 0); f.write(b'{letter}' * {size})")
        for program in programs:
            program("f.close()")

    name, _ = before_writeback(lambda name: programs[0](f"write('{name}', 'old')"), contest)
    settle()
    assert programs[0](f"read('{name}')") == "c" * size
    assert set_aside(programs[0], name) == []


# How a program raises the digit in the file `f`, and waits for a quorum.
RAISES = {
    "pwrite": "os.pwrite(f, bytes([os.pread(f, 1, 0)[0] + 1]), 0); os.fsync(f)",
    "mapping": "mapping = mmap.mmap(f, 1); mapping[0] += 1; mapping.flush()",
    "truncate": "n = os.pread(f, 1, 0)[0]; os.ftruncate(f, 0); os.pwrite(f, bytes([n + 1]), 0); os.fsync(f)",
}


@pytest.mark.parametrize("lead", [1, 2])
@pytest.mark.parametrize("way", RAISES)
def test_a_write_in_place_on_an_outdated_version_fails(programs, settle, set_aside, way, lead):
    """newest-wins: a write in place loses if another node has changed the same bytes, even to the same value. With a
    lead of one, both nodes write the same number."""
    a, b, c = programs
    a("write('counter', '0')")
    settle()
    for program in (a, b):
        program("f = os.open('counter', os.O_RDWR)")
    for _ in range(lead):
        a(RAISES[way])
    settle()
    assert b.errno(RAISES[way]) == "EIO"
    assert b.errno("os.pwrite(f, b'!', 9)") == "EIO"
    settle()
    assert (c("read('counter')"), set_aside(c, "counter")) == (str(lead), ["1"])
    b("f = os.open('counter', os.O_RDWR)")
    b(RAISES[way])
    settle()
    assert c("read('counter')") == str(lead + 1)


def test_a_merge_does_not_make_an_old_read_pass_for_a_new_one(programs, settle):
    """newest-wins: each program fills a slot of its own, syncs it, and then raises the count that it has read."""
    a, b, c = programs
    a("write('table', '0..')")
    settle()
    for program in (a, b):
        program("f = os.open('table', os.O_RDWR); count = int(os.pread(f, 1, 0))")
    count = "os.pwrite(f, b'%d' % (count + 1), 0); os.fsync(f)"
    a(f"os.pwrite(f, b'a', 1); os.fsync(f); {count}")
    b("os.pwrite(f, b'b', 2); os.fsync(f)")
    assert b.errno(count) == "EIO"
    # Until the kernel has dropped its page, that may have the refused 1, but it lacks the other slot.
    wait_for(lambda: b("os.pread(f, 3, 0).decode()") == "1ab", LONG, "the merged version")
    b(f"count = int(os.pread(f, 1, 0)); {count}")
    settle()
    assert c("read('table')") == "2ab"


def test_mapped_writes_to_different_bytes_of_a_page_all_survive(programs, settle, set_aside):
    """newest-wins: the programs keep their mappings, and take turns without a lock."""
    programs[0]("write('slots', '...')")
    settle()
    for program in programs:
        program("mapping = mmap.mmap(os.open('slots', os.O_RDWR), 3)")
    for digit in b"123":
        for slot, program in enumerate(programs):
            program(f"mapping[{slot}] = {digit}; mapping.flush()")
    settle()
    assert programs[0]("read('slots')") == "333"
    assert set_aside(programs[0], "slots") == []


def lmdb_put(program, key):
    """Returns whether the commit has succeeded."""
    return program(f"""
        try:
            with store.begin(write=True) as transaction: transaction.put(b'{key}', b'x' * 100)
            done = True
        except lmdb.Error: done = False
        done""")


LMDB_KEYS = "[key.decode() for key, _ in store.begin().cursor()]"


def test_lmdb_without_its_locks_keeps_each_commit_that_has_succeeded(programs, settle):
    """newest-wins: the two programs keep the store open, and take turns."""
    a, b, c = programs
    for program in (a, b):
        program("import lmdb; store = lmdb.open('store', lock=False)")
        assert program is b or lmdb_put(a, "first")
        settle()
    done = [key for key in range(10, 20) if lmdb_put([a, b][key % 2], key)]
    assert done == list(range(10, 20, 2))
    settle()
    c("import lmdb; store = lmdb.open('store', lock=False)")
    assert c(LMDB_KEYS) == [*map(str, done), "first"]


@pytest.mark.parametrize("writemap", [False, True])
def test_lmdb_is_used_on_one_node_at_a_time(programs, program_on, settle, set_aside, writemap):
    """A program on another node cannot open the store while it is in use, but a second program on the first node
    can."""
    a, b, _ = programs
    neighbour = program_on(a.node)
    opens = f"""
        import lmdb
        try: store = lmdb.open('store', 1 << 20, writemap={writemap})
        except lmdb.Error: store = None
        store is not None"""
    assert a(opens) and lmdb_put(a, "1")
    settle()
    assert not b(opens)
    b.node.wait_for_log("uses lock.mdb as shared memory")
    assert neighbour(opens) and lmdb_put(neighbour, "2") and lmdb_put(a, "3")
    for program in (a, neighbour):
        program("store.close()")
    settle()
    assert b(opens) and lmdb_put(b, "4")
    assert b(LMDB_KEYS) == ["1", "2", "3", "4"]
    assert set_aside(b, "store/lock.mdb") == []


def test_a_program_with_a_copy_of_shared_memory_writes_nothing_beside_it(
    programs, program_on, settle
):
    """These are the calls of a writer of LMDB that never reads. Its data file is the newest one."""
    a, b, c = programs
    a("write('memory', '..'); write('data', '..')")
    for program in (a, b):
        settle()
        program("f = open('memory', 'r+b'); lockf(f, LOCK_SH, 1); m = mmap.mmap(f.fileno(), 2)")
        program("data = os.open('data', os.O_RDWR)")
    assert b.errno("m[1] = ord('b'); os.pwrite(data, b'b', 1)") == "EIO"
    b("write('notes', 'other files can be written')")
    a("m[0] = ord('a'); os.pwrite(data, b'a', 0); os.fsync(data); m.flush()")
    assert b.errno("m.flush()") == "EIO"
    neighbour = program_on(a.node)
    neighbour("f = open('memory', 'r+b'); lockf(f, LOCK_SH, 1); m = mmap.mmap(f.fileno(), 2)")
    neighbour("m[1] = ord('n'); write('data', 'an', 'r+'); m.flush()")
    settle()
    assert c("read('memory'), read('data')") == ["an", "an"]


def test_a_mapping_under_an_exclusive_lock_is_no_shared_memory(programs, settle):
    """lock-protects: all programs also have a shared lock on the header."""
    programs[0]("write('records', 'h0')")
    settle()
    for program in programs:
        program("f = open('records', 'r+b'); lockf(f, LOCK_SH, 1, 0); m = mmap.mmap(f.fileno(), 2)")
    for program in programs * 2:
        program("lockf(f, LOCK_EX, 1, 1); m[1] += 1; lockf(f, LOCK_UN, 1, 1)")
    settle()
    assert programs[0]("read('records')") == "h6"


def test_lost_and_found_is_a_problem_in_the_status_until_it_is_emptied(programs):
    """nothing-discarded."""
    a, b, c = programs

    def is_reported():
        return "lost+found" in str(c.node.by_socket("/cluster")[1]["safety"])

    a("write('f', 'old'); f = open('f', 'r+b', 0)")
    b("write('f', 'new')")
    assert a.errno("f.write(b'own'); f.close()") == "EIO"
    wait_for(is_reported, LONG, "the problem")
    a.sh("find ../lost+found -type f -delete")
    wait_for(lambda: not is_reported(), LONG, "its end")


def test_lost_and_found_keeps_the_path_of_a_version(programs, before_writeback, set_aside):
    """newest-wins: the last close has truncated the file, so the versions conflict although their ranges differ."""
    a, b, _ = programs
    a("os.makedirs('x/y')")

    def contest(name):
        a(f"f = open('x/y/{name}', 'wb', 0); f.write(b'new')")
        b(f"with open('x/y/{name}', 'r+b') as f: f.seek(6); f.write(b'END')")
        a("f.close()")

    name, _ = before_writeback(lambda name: a(f"write('x/y/{name}', '..... end')"), contest)
    assert a(f"read('x/y/{name}')") == "new"
    assert set_aside(a, f"x/y/{name}") == ["..... END"]
    a.node.wait_for_log("the earlier version is set aside")


def test_one_append_stays_in_one_piece(programs, settle):
    """newest-wins: most lines cross the end of a page, where the kernel may split a write, and some have 64 KiB."""
    lengths = [65_536 if number % 250 == 0 else 700 + number % 300 for number in range(2500)]
    for letter, program in zip("abc", programs, strict=True):
        program.begin(f"""
            with open('log', 'ab', 0) as log:
                for length in {lengths}: log.write(b'{letter}' * (length - 1) + b'\\n')""")
    assert [program.finish() for program in programs] == [{"value": None}] * 3
    settle()
    lines = programs[0]("[(''.join(set(line[:-1])), len(line)) for line in open('log')]")
    assert not [line for line in lines if len(line[0]) != 1], "lines are torn"
    for letter in "abc":
        assert [length for letters, length in lines if letters == letter] == lengths


def test_appends_start_no_threads(programs, settle):
    """newest-wins: the file has grown on another node, so the kernel is wrong about its end."""
    a, b, _ = programs
    a("log = open('log', 'ab', 0); log.write(b'line\\n'); os.fsync(log)")
    b("write('log', 'line\\n' * 1000, 'a')")
    a("log.write(b'line\\n'); os.fsync(log)")
    tasks = f"/proc/{a.node.pid}/task"
    before, seen = set(os.listdir(tasks)), set()

    def has_ended():
        # A thread may live for less than a millisecond.
        for _ in range(100):
            seen.update(os.listdir(tasks))
        return select.select([a.process.stdout], [], [], 0)[0]

    a.begin("""
        for _ in range(2000): log.write(b'line\\n')
        log.close()""")
    wait_for(has_ended, LONG, "the appends")
    assert a.finish() == {"value": None}
    # The daemon's pools may grow by a few threads for any work.
    assert len(seen - before) < 16
    settle()
    assert Counter(b("read('log')").split()) == {"line": 3002}
