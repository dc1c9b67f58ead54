"""Directories and ordinary files, on three nodes."""

import random

import pytest

from harness import wait_for
from harness.tiers import slow

TREE = ".litefs-files"


def generated_step(chance):
    def path():
        return repr("/".join(chance.choices(["a", "b", "a-wal"], k=chance.choice([1, 1, 2, 2, 3]))))

    def size():
        return chance.choice([0, 1, 4096, 65535, 65536, 65537, 150_000, chance.randrange(900_000)])

    def content():
        return f"random.Random({chance.randrange(5)}).randbytes({size()})"

    edits = [
        f"f.seek({size()}); f.write({content()})",
        f"f.truncate({size()})",
        f"f.truncate({size()})",
        "os.fsync(f)",
        f"f.seek({size()}); seen += sum(f.read({size()}))",
    ]
    edit = "; ".join(chance.sample(edits, 4))
    return chance.choice(
        [
            *[f"os.mkdir({path()})"] * 2,
            *[f"write({path()}, {content()}, '{chance.choice('wax')}')"] * 3,
            *[f"seen = 0\nwith open({path()}, 'r+b', 0) as f: {edit}\nseen"] * 4,
            *[f"os.rename({path()}, {path()})"] * 2,
            *[f"os.unlink({path()})"] * 2,
            f"os.rmdir({path()})",
            f"os.symlink({path()}, {path()})",
            f"os.truncate({path()}, {size()})",
            f"os.chmod({path()}, {chance.choice([0o700, 0o644, 0o2775])})",
            f"os.lchown({path()}, {chance.randrange(3)}, {chance.randrange(3)})",
        ]
    )


@pytest.mark.parametrize("seed", [0, slow(1), slow(2)])
def test_generated_steps_behave_as_on_a_local_disk(programs, program_in, tmp_path, seed):
    chance, plain = random.Random(seed), program_in(tmp_path)
    for number in range(1, 201):
        step, program = generated_step(chance), chance.choice(programs)
        program.node.barrier()
        assert program.answer(step) == plain.answer(step), step
        if number % 20 and "randbytes(0)" not in step:
            continue
        expected = {"value": plain("listing()")}
        for one in programs:
            one.node.barrier()
            # A file that was only emptied is published a moment after its close.
            wait_for(lambda one=one, all=expected: one.answer("listing()") == all, 10, step)


def test_only_one_node_can_create_a_name(programs):
    """When all nodes create a name exclusively at once, exactly one succeeds. Without `O_EXCL`, all of them do."""
    for number in range(20):
        for code, wanted in [
            (f"write('{number}.lock', '', 'x')", ["EEXIST", "EEXIST", "ok"]),
            (f"os.mkdir('{number}')", ["EEXIST", "EEXIST", "ok"]),
            (f"write('{number}.log', '', 'a')", ["ok"] * 3),
        ]:
            for program in programs:
                program.begin(code)
            assert sorted(one.finish().get("errno", "ok") for one in programs) == wanted


def test_an_open_file_keeps_its_version(programs, settle):
    """A reader keeps the version that it has opened, while another node rewrites and removes the file."""
    a, b, _ = programs
    a("write('f', '1' * 900_000)")
    settle()
    inode = b("old = open('f'); old.read(10); os.fstat(old.fileno()).st_ino")
    a("new = open('f', 'w'); new.write('2' * 800_000); new.flush()")
    assert a("read('f') == '2' * 800_000")
    a("new.close()")
    settle()
    assert b("read('f') == '2' * 800_000")
    assert a("os.stat('f').st_ino") == b("os.stat('f').st_ino") == inode
    a("os.unlink('f')")
    settle()
    assert b("old.read() == '1' * 899_990 and os.fstat(old.fileno()).st_nlink == 0")


def test_a_rename_replaces_at_once_also_before_the_close(programs, program_on, settle):
    a, b, _ = programs
    a("write('settings', '0' * 5000)")
    settle()
    readers = [b, program_on(a.node)]
    for reader in readers:
        reader.begin("""
            seen = set()
            while (text := read('settings'))[0] != 'z': seen.add((len(text), len(set(text))))
            list(seen)""")
    a("""
        for letter in 'abcde' * 8 + 'z':
            with open('new', 'w') as f: f.write(letter * 5000); f.flush(); os.replace('new', 'settings')""")
    assert [reader.finish() for reader in readers] == [{"value": [[5000, 1]]}] * 2


def test_what_all_nodes_append_is_there(programs, settle):
    for who, program in enumerate(programs):
        program.begin(f"for n in range(60): write('log', f'{who} {{n:900}}\\n', 'a')")
    assert [program.finish() for program in programs] == [{"value": None}] * 3
    settle()
    lines = sorted(f"{who} {n:900}" for who in range(3) for n in range(60))
    assert all(sorted(one("read('log')").splitlines()) == lines for one in programs)
    a, b, c = programs
    for program in (a, b):
        program("log = open('open.log', 'a', 1); log.write('line\\n')")
    wait_for(lambda: c.answer("read('open.log')") == {"value": "line\n" * 2}, 20, "both lines")


def test_a_mapped_write_after_the_close_is_published(programs):
    a, b, _ = programs
    a("""
        import ctypes
        libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_void_p
        write('f', 'old')
        with open('f', 'r+') as f: at = libc.mmap(None, 3, 3, mmap.MAP_SHARED, f.fileno(), None)
        ctypes.memmove(at, b'new', 3); libc.munmap(ctypes.c_void_p(at), 3)""")
    wait_for(lambda: b.answer("read('f')") == {"value": "new"}, 20, "the new version")


def test_only_changed_ranges_are_replicated(programs, settle):
    a, b, _ = programs
    a("large = bytearray(os.urandom(8 << 20)); write('f', large)")
    before, blocks = a.node.databases(tree=True)[TREE], set(a.node.data.glob("blocks/*/0*"))
    a("large[5 << 20] ^= 1; write('new', large); os.replace('new', 'f')")
    assert len(set(a.node.data.glob("blocks/*/0*")) - blocks) <= 1
    after = a.node.databases(tree=True)[TREE]
    assert after["pages"] - before["pages"] < 25
    assert int(after["position"][:16], 16) - int(before["position"][:16], 16) < 8
    settle()
    assert a("open('f', 'rb').read() == large") and a("listing()") == b("listing()")


def test_sockets_and_pipes_stay_on_their_node(programs, settle):
    a, b, c = programs
    for program in (a, b):
        program("s = socket.socket(socket.AF_UNIX); s.bind('s'); s.listen(); os.mkfifo('p')")
        program("socket.socket(socket.AF_UNIX).connect('s')")
        assert program.sh("echo through > p & cat p").stdout == "through\n"
        settle()
    assert c("os.listdir()") == []


def test_permissions_and_names_of_every_kind(programs, settle):
    a, b, _ = programs
    names = [" -é\n'名", "\udcff", "x" * 255, ".primary", "notes", "notes-journal"]
    a(f"for name in {names!a}: write(name, 'text'); os.chmod(name, 0o600)")
    a("os.chmod('.', 0o1777)")
    settle()
    assert sorted(b("os.listdir()")) == sorted(names)
    b("os.setgid(1234); os.setuid(1234); write('own', '')")
    assert b("os.stat('own').st_uid") == 1234
    assert (b.errno("read('notes')"), b.errno("os.unlink('notes')")) == ("EACCES", "EPERM")


def test_calls_beyond_the_limits_fail_with_the_right_errno(programs):
    a = programs[0]
    a("write('f', '')")
    for code, errno, reason in [
        ("os.mknod('g', 0o20600, os.makedev(1, 3))", "EPERM", "no devices"),
        ("os.pwrite(os.open('f', os.O_WRONLY), b'x', 256 << 30)", "EFBIG", "at most 256 GiB"),
        ("write('x' * 256, '')", "ENAMETOOLONG", ""),
        (f"write('../{TREE}', '')", "EPERM", "the mount's own"),
        ("while True: os.mkdir('x' * 255); os.chdir('x' * 255)", "ENAMETOOLONG", "4095 bytes"),
    ]:
        assert a.errno(code) == errno, code
        a.node.wait_for_log(reason)


def test_git_works_on_the_mount(programs, settle):
    a, b, _ = programs
    git = "git -c user.name=test -c user.email=test@example.org"
    a.sh(f"git init -q .; seq 9999 > f; git add f; {git} commit -qm one")
    settle()
    b.sh(f"seq 5 >> f; {git} commit -qam two; git gc -q")
    settle()
    assert a.sh("git fsck; git status --short; git log --format=%s").stdout == "two\none\n"


def test_lseek_finds_data_and_holes(programs, settle):
    a, b, _ = programs
    piece, island, size = 64 << 10, 11 << 30, (20 << 30) + 5

    def data_and_hole(program, offset):
        calls = (f"os.lseek(fd, {offset}, os.SEEK_{what})" for what in ("DATA", "HOLE"))
        return [answer.get("errno", answer.get("value")) for answer in map(program.answer, calls)]

    # A database has no holes. It comes first, because the kernel stops asking if one file cannot answer.
    a("sqlite3.connect('app.db').executescript('CREATE TABLE t(x)').connection.close()")
    a("fd = os.open('app.db', os.O_RDONLY)")
    assert [data_and_hole(a, offset) for offset in (5, 8192)] == [[5, 8192], ["ENXIO"] * 2]

    a(f"fd = os.open('image', os.O_RDWR | os.O_CREAT); os.ftruncate(fd, {size})")
    a(f"os.pwrite(fd, b'data', {island + 9})")
    expected = {
        0: [island, 0],
        island + 7: [island + 7, island + piece],
        island + piece: ["ENXIO", island + piece],
        size: ["ENXIO", "ENXIO"],
        -1: ["ENXIO", "ENXIO"],
    }
    assert {offset: data_and_hole(a, offset) for offset in expected} == expected
    a("os.fsync(fd)")
    settle()
    b("fd = os.open('image', os.O_RDONLY)")
    assert {offset: data_and_hole(b, offset) for offset in expected} == expected

    a(f"view = mmap.mmap(fd, {4 * piece}); view[{2 * piece}] = 1")
    assert data_and_hole(a, 0) == [2 * piece, 0]
    a(f"os.pwrite(fd, b'!', {size - 1})")
    assert data_and_hole(a, size - 1) == [size - 1, size]
    a("view.close(); os.close(fd); os.unlink('image')")


def test_set_id_bits_end_as_on_a_local_disk(cluster, directory, program_in, tmp_path):
    changes = """
        import itertools
        calls.confine(); os.chmod('.', 0o777)
        changes = [
            lambda name: calls.pwrite(name, 3), lambda name: calls.ftruncate(name, 1), lambda name: os.truncate(name, 1),
            lambda name: calls.open_and_close(name, os.O_TRUNC), lambda name: calls.fallocate(name, 0, 0, 9000),
            lambda name: os.chown(name, 1001, 1001),
        ]
        modes = []
        for number, (change, user, mode) in enumerate(itertools.product(changes, (0, 1001), (0o6775, 0o6664))):
            write(name := str(number), 'text'); os.chown(name, 1001, 1001); os.chmod(name, mode); os.stat(name)
            calls.as_user(user, change, name)
            modes.append(oct(os.stat(name).st_mode))
        modes"""
    assert program_in(cluster.leader().mount / directory)(changes) == program_in(tmp_path)(changes)


def test_a_refused_open_does_not_empty_a_running_program(programs):
    a = programs[0]
    a(
        "import subprocess; shutil.copy('/bin/sleep', 'sleep'); it = subprocess.Popen(['./sleep', '600'])"
    )
    try:
        assert a.errno("os.open('sleep', os.O_RDONLY | os.O_TRUNC)") == "ETXTBSY"
        assert a("os.path.getsize('sleep') == os.path.getsize('/bin/sleep')")
    finally:
        a("it.kill(); it.wait()")
