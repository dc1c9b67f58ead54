"""Programs that lie on the mount, and the less common calls that applications make."""

import os

import pytest
from file_calls import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE

from harness import LONG, run, wait_for

PIECE = 64 << 10
SCRIPT = "printf '#!/bin/sh\\necho %s\\n' {} > script; chmod +x script"


def test_scripts_and_programs_run(programs, settle):
    """programs-run: another node runs them, and runs the new version after a change."""
    a, b, _ = programs
    a.sh(f"{SCRIPT.format('one')}; cp /bin/echo echo")
    settle()
    assert b.sh("./script; ./echo binary").stdout == "one\nbinary\n"
    a.sh(f"{SCRIPT.format('two')}; chmod -x echo")
    settle()
    assert b.sh("./script").stdout == "two\n"
    assert b.errno("os.execv('./echo', ['echo'])") == "EACCES"


def test_a_shared_library_is_loaded(programs, settle):
    """programs-run: the library is a copy of the C library's libm."""
    a, b, _ = programs
    a("""
        import ctypes
        ctypes.CDLL('libm.so.6')
        shutil.copy(next(word for word in read('/proc/self/maps').split() if '/libm.so' in word), 'plugin.so')""")
    settle()
    b("import ctypes; root = ctypes.CDLL('./plugin.so').sqrt; root.restype = ctypes.c_double")
    assert b("root(ctypes.c_double(49))") == 7


def test_a_hook_of_git_refuses_a_push(programs, settle):
    """programs-run: Git skips a hook that it cannot execute."""
    a, b, _ = programs
    a.sh("git init -q --bare --template= forge; mkdir forge/hooks")
    a("""write('forge/hooks/update', '#!/bin/sh\\ntest $1 != refs/heads/protected\\n')""")
    a("os.chmod('forge/hooks/update', 0o755)")
    settle()
    git = "git -C work -c user.name=test -c user.email=test@example.org"
    b.sh(f"git init -q --template= work; {git} commit -q --allow-empty -m one")
    pushed = b.sh(f"{git} push ../forge @:refs/heads/free @:refs/heads/protected", check=False)
    assert "hook declined" in pushed.stderr
    assert b("os.listdir('forge/refs/heads')") == ["free"]


def test_the_mount_honours_neither_set_user_id_nor_devices(programs):
    """programs-run: a program that belongs to another user runs with the rights of its caller."""
    a = programs[0]
    flags = a("os.statvfs('.').f_flag")
    assert flags & (os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC) == os.ST_NOSUID | os.ST_NODEV
    assert a.sh("cp /usr/bin/id id; chown 1001 id; chmod 4755 id; ./id -u").stdout == "0\n"


def test_a_setting_turns_execution_off(make_cluster, program_in):
    """programs-run: with `mount.exec: false` nothing on the mount is executed."""
    (node,) = make_cluster(nodes=1, settings={"exec: true": "exec: false"}).nodes
    program = program_in(node.mount)
    program.sh(SCRIPT.format("one"))
    assert program.errno("os.execv('./script', ['script'])") == "EACCES"
    off = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC
    assert program("os.statvfs('.').f_flag") & off == off


def test_the_root_directory_takes_an_owner_and_a_mode(cluster, settle):
    """programs-run: the entry point of a container does this to its volume. The mount's own files stay as they are."""
    a, b = cluster.followers()

    def rights(node, *names):
        return run("stat", "-c", "%u:%g %a", *(node.mount / name for name in names)).stdout.strip()

    own, (owner, mode) = rights(a, ".lag", ".primary"), rights(a, ".").split()
    try:
        run("chown", "-R", "1001:1002", a.mount)
        run("chown", "1001:1002", a.mount / ".lag", a.mount / ".primary")
        run("chmod", "751", a.mount)
        settle()
        assert rights(a, ".lag", ".primary") == own
        cluster.restart(b)
        assert [rights(node, ".") for node in (a, b)] == ["1001:1002 751"] * 2
        # The kernel of another node keeps the top directory's attributes for a second (`DIRECTORY_TTL`).
        wait_for(lambda: {rights(one, ".") for one in cluster.nodes} == {"1001:1002 751"}, LONG)
    finally:
        run("chown", owner, a.mount, check=False)
        run("chmod", mode, a.mount, check=False)


@pytest.mark.parametrize(
    ("mode", "offset", "length", "expected"),
    [
        (0, 100, 1000, "b'x' * 200_000"),
        (0, 150_000, 150_000, "b'x' * 200_000 + bytes(100_000)"),
        (KEEP_SIZE, 150_000, 150_000, "b'x' * 200_000"),
        (KEEP_SIZE | PUNCH_HOLE, 10, 140_000, "b'x' * 10 + bytes(140_000) + b'x' * 59_990"),
        (KEEP_SIZE | PUNCH_HOLE, 150_000, 150_000, "b'x' * 150_000 + bytes(50_000)"),
        (ZERO_RANGE, 150_000, 150_000, "b'x' * 150_000 + bytes(150_000)"),
        (KEEP_SIZE | ZERO_RANGE, 150_000, 150_000, "b'x' * 150_000 + bytes(50_000)"),
    ],
    ids=["within", "beyond", "keep-size", "punch", "punch-beyond", "zero", "zero-keep-size"],
)
def test_fallocate(programs, settle, mode, offset, length, expected):
    """programs-run: size and content are those that ext4 gives."""
    a, b, _ = programs
    a(f"write('f', 'x' * 200_000); calls.fallocate('f', {mode}, {offset}, {length})")
    settle()
    for program in (a, b):
        assert program(f"open('f', 'rb').read() == {expected}")


def test_two_names_are_exchanged(programs, settle):
    """programs-run: RENAME_EXCHANGE takes files and directories, and needs both names."""
    a, b, _ = programs
    a("write('one', '1'); write('two', '2'); os.makedirs('x/y'); write('x/y/three', '3')")
    inodes = "[os.stat(name).st_ino for name in ('one', 'two')]"
    before = a(inodes)
    a("calls.exchange('one', 'two')")
    assert a(inodes) == before[::-1]
    a("calls.exchange('two', 'x/y')")
    assert a.errno("calls.exchange('one', 'absent')") == "ENOENT"
    settle()
    for program in (a, b):
        assert program("read('one'), read('x/y'), read('two/three')") == ["2", "1", "3"]


@pytest.mark.parametrize(("user", "mode"), [(1001, 0o777), (0, 0o6777)])
def test_o_trunc_clears_set_user_id_unless_root_does_it(programs, settle, user, mode):
    """programs-run: the same holds for the set-group-ID bit of a file that its group may execute."""
    a, b, _ = programs
    a("write('f', 'program'); os.chmod('f', 0o6777)")
    a(f"calls.as_user({user}, write, 'f', '')")
    assert a("os.stat('f').st_mode & 0o7777") == mode
    wait_for(lambda: b.answer("read('f')") == {"value": ""}, 10, "the empty file")
    settle()
    assert b("os.stat('f').st_mode & 0o7777") == mode


def test_times_before_1970_are_kept(programs, settle):
    """programs-run: they keep their nanoseconds too."""
    a, b, _ = programs
    times = {"file": -1_000_000_000_123_456_789, "folder": -1}
    a(f"write('file', ''); os.mkdir('folder'); [calls.utime(*each) for each in {times}.items()]")
    settle()
    for program in (a, b):
        assert program("{name: os.stat(name).st_mtime_ns for name in os.listdir()}") == times


def test_a_link_count_includes_the_subdirectories(programs, settle):
    """programs-run: files and symbolic links do not count."""
    a, b, _ = programs
    a("os.mkdir('x'); os.mkdir('y'); write('x/file', ''); os.symlink('.', 'x/link')")
    for code, counts in [
        ("None", [2, 2]),
        ("os.makedirs('x/one/deep'); os.mkdir('x/two'); os.mkdir('x/three')", [5, 2]),
        ("os.rename('x/one', 'y/one')", [4, 3]),
        ("os.rename('y/one', 'x/two')", [4, 2]),
        ("os.rmdir('x/three')", [3, 2]),
    ]:
        a(code)
        settle()
        for program in (a, b):
            assert program("[os.stat(name).st_nlink for name in 'xy']") == counts, code


def test_holes_take_no_blocks(programs, settle):
    """programs-run: blocks are counted in pieces of 64 KiB."""
    a, b, _ = programs

    def used():
        settle()
        return [program("os.stat('f').st_blocks * 512") for program in (a, b)]

    a(f"write('f', ''); os.truncate('f', {100 * PIECE})")
    assert used() == [0, 0]
    a(f"with open('f', 'r+b') as f: f.seek({50 * PIECE}); f.write(os.urandom({3 * PIECE}))")
    assert used() == [3 * PIECE] * 2
    a(f"calls.fallocate('f', {KEEP_SIZE | PUNCH_HOLE}, {51 * PIECE}, {PIECE})")
    assert used() == [2 * PIECE] * 2
