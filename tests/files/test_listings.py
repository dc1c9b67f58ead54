"""A listing is read in parts. It has each name that stays exactly once, and an open handle takes little memory."""

import pytest
from guarded import BEHIND

from harness import LONG, wait_for
from harness.guards import LONG_LEASE

COUNT = 1200
# More than two batches of the daemon, and more than ten answers to the kernel.
NAMES = f"[f'{{number:0200}}' for number in range({COUNT})]"
STREAMS = """
    import ctypes
    libc = ctypes.CDLL(None, use_errno=True)
    libc.opendir.restype = libc.readdir.restype = ctypes.c_void_p
    libc.telldir.restype = ctypes.c_long
    stream = ctypes.c_void_p(libc.opendir(b'.'))

    def take(count=10**9):
        taken = []
        while len(taken) < count:
            ctypes.set_errno(0)
            if not (entry := libc.readdir(stream)):
                assert ctypes.get_errno() == 0, os.strerror(ctypes.get_errno())
                break
            # That is where `struct dirent` has the name (readdir(3)).
            taken.append(ctypes.string_at(entry + 19).decode())
        return taken"""


@pytest.fixture
def lister(programs, guard_on):
    """A program in a directory that has the symbolic links `names`, and has it open as `stream`."""
    a = programs[0]
    guard_on(a.node, *LONG_LEASE, *BEHIND)
    a(f"names = {NAMES}; _ = [os.symlink('x', name) for name in names]")
    a("os.fsync(os.open('.', os.O_RDONLY))")
    a(STREAMS)
    return a


def kept_listings(node):
    return list(node.data.glob("files/listings/*"))


@pytest.mark.slow
def test_open_listings_take_little_memory_and_leave_nothing(lister):
    node, handles = lister.node, 300
    before = node.memory_field("RssAnon")
    lister(f"opened = [os.scandir() for _ in range({handles})]; _ = [next(one) for one in opened]")
    assert node.memory_field("RssAnon") - before < handles * 100_000
    assert len(kept_listings(node)) >= handles
    lister("_ = [one.close() for one in opened]")
    wait_for(lambda: not kept_listings(node), LONG, "the end of the listings")


def test_a_place_in_a_listing_stays_valid_while_the_directory_changes(lister):
    lister("first = take(600); place = ctypes.c_long(libc.telldir(stream))")
    lister("""
        for name in first[-3:] + names[:3]:
            os.unlink(name)
        # A name that gets another file stays.
        for name in (names[10], names[1100]):
            os.symlink('y', 'new'); os.rename('new', name)
        os.rename(names[-2], 'zzz')
        rest = take()""")
    listed = lister("[name for name in first + rest if name != names[-2]]")
    assert sorted(listed) == lister("['.', '..', *names[:-2], names[-1]]")
    assert lister("libc.seekdir(stream, place); take() == rest")
    assert lister("libc.rewinddir(stream); take()[2:] == os.listdir()")
    assert lister("len(os.listdir()), 'zzz' in os.listdir()") == [COUNT - 6, True]


def test_a_listing_goes_on_after_a_crash_although_its_names_were_removed(
    cluster, goes_on, programs
):
    a = programs[0]
    a("names = [f'{number:0200}' for number in range(200)]")
    a("_ = [os.symlink('x', name) for name in names]")
    a(STREAMS)
    a("first = take(20); place = ctypes.c_long(libc.telldir(stream))")
    a("_ = [os.unlink(name) for name in first[-5:]]")
    cluster.kill(a.node)
    cluster.restart(a.node)
    assert a("rest = take(); sorted(first + rest) == ['.', '..', *names]")
    assert a("libc.seekdir(stream, place); take() == rest")


def test_databases_and_hard_links_are_listed_once_with_their_files(programs):
    a = programs[0]
    a("""
        write('db-pos', 'x')
        db = sqlite3.connect('db', isolation_level=None)
        db.executescript('PRAGMA journal_mode = wal; CREATE TABLE t(x)')
        write('file', 'x'); os.link('file', 'a-link'); write('other-wal', 'x')
        listed = [(one.name, one.inode(), one.is_file()) for one in os.scandir()]""")
    inodes = {name: inode for name, inode, is_file in a("listed") if is_file}
    names = a("[name for name, *_ in listed if name != 'db-wal']")
    assert sorted(names) == ["a-link", "db", "db-pos", "file", "other-wal"]
    assert [inodes[name] for name in names] == a(f"[os.stat(name).st_ino for name in {names}]")
    assert a("[os.stat(name).st_nlink for name in ('a-link', 'file')]") == [2, 2]
