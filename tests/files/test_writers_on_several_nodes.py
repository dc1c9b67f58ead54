"""One file that programs on several nodes write."""

import os
import select
from collections import Counter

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


def test_the_last_close_wins_and_the_other_version_is_kept(programs, before_writeback, set_aside):
    """newest-wins, nothing-discarded: the two ranges overlap."""
    a, b, _ = programs

    def contest(name):
        a(f"f = open('{name}', 'r+b', 0); f.write(b'later')")
        b(f"write('{name}', 'first', 'r+')")
        a("f.close()")

    name, _ = before_writeback(lambda name: a(f"write('{name}', '..... end')"), contest)
    assert a(f"read('{name}')") == "later end"
    assert set_aside(a, name) == ["first end"]
    a.node.wait_for_log("the earlier version is set aside")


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
