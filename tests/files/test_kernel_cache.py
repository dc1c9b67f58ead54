"""The kernel caches content, names and attributes. A barrier or a lock still shows the newest state."""

import os
import signal

import pytest
from guarded import tree_transactions

# It keeps the kernel's cache of names and attributes filled, as a file manager does.
KEEP_LISTING = """
    import contextlib, threading
    def keep_listing():
        while not is_done.wait(0.005):
            with contextlib.suppress(OSError):
                [entry.stat() for directory in ('.', 'd') for entry in os.scandir(directory)]
    is_done = threading.Event()
    threading.Thread(target=keep_listing, daemon=True).start()"""


@pytest.fixture(scope="module")
def settings(settings):
    """The scrub would read blocks while a test counts the bytes that the daemon reads."""
    return settings | {"scrub_interval: 24h": "scrub_interval: 0s"}


def bytes_read(node):
    """What the daemon has read from any file, pipe or socket."""
    with open(f"/proc/{node.pid}/io") as counters:
        return int(counters.readline().split()[1])


def test_content_is_read_once_for_each_version(programs, settle):
    """The kernel keeps a file's pages only until its version changes. Both versions have the same size and time, so
    only the mount can tell them apart."""
    a, b, _ = programs
    for letter in "ab":
        a(f"""
            with open('f', 'r+b' if os.path.exists('f') else 'wb') as file:
                file.write(b'{letter}' * (8 << 20))
            os.utime('f', (1, 1))""")
        settle()
        assert b("sorted(set(read('f')))") == [letter]
        before = bytes_read(b.node)
        assert b("sorted(set(read('f')))") == [letter]
        assert bytes_read(b.node) - before < 2 << 20


@pytest.mark.parametrize("by", ["barrier", "lock"])
def test_cached_names_and_attributes_end_with_a_barrier_or_a_lock(programs, settle, by):
    """After a barrier or a lock, a node shows no outdated name or mode from the kernel's cache."""
    a, b, _ = programs
    a("os.mkdir('d'); write('d/0', 'x'); write('lock', '')")
    settle()
    b(KEEP_LISTING)
    for turn in range(1, 15):
        a(f"os.rename('d/{turn - 1}', 'd/{turn}'); os.chmod('d', 0o700 + {turn})")
        if by == "barrier":
            b.node.barrier()
        else:
            b("with open('lock') as lock: flock(lock, LOCK_EX)")
        shown = b(f"os.path.exists('d/{turn - 1}'), os.stat('d').st_mode & 0o77")
        assert shown == [False, turn]
    b("is_done.set()")


def test_a_barrier_ends_cached_names_whose_change_was_not_announced(cluster, programs, settle):
    """The node is paused while the name changes, so it caches the old one when it wakes up."""
    a, b, _ = programs
    a("os.makedirs('d/0')")
    settle()
    b(KEEP_LISTING)
    for turn in range(1, 8):
        cluster.pause(b.node)
        a(f"os.rename('d/{turn - 1}', 'd/{turn}')")
        b.begin(f"""
            import http.client
            api = http.client.HTTPConnection('{b.node.api.split("//")[1]}')
            os.path.exists('d/{turn - 1}')
            api.request('POST', '/barrier?timeout=20s')
            api.getresponse().status, os.path.exists('d/{turn - 1}')""")
        cluster.resume(b.node)
        assert b.finish() == {"value": [200, False]}
    b("is_done.set()")


def test_content_that_changed_while_the_daemon_was_away_is_not_kept(cluster, programs, settle):
    a, b, _ = programs
    a("write('f', 'old'); os.utime('f', (1, 1))")
    settle()
    assert b("read('f')") == "old"
    cluster.kill(b.node, signal.SIGKILL)
    a("write('f', 'new', 'r+'); os.utime('f', (1, 1))")
    cluster.restart(b.node)
    settle()
    assert b(f"read('{b.directory}/f')") == "new"


@pytest.mark.parametrize("copy", ["tar -C {0} -cf - . | tar -xf - -C d", "cp -a {0}/. d"])
def test_a_small_file_is_copied_with_two_commits(programs, settle, tmp_path, copy):
    a, b, _ = programs
    for number in range(30):
        (path := tmp_path / str(number)).write_text(f"file {number}")
        path.chmod(0o640)
        os.utime(path, (number, number))
    before = tree_transactions(a.node)
    a.sh("mkdir d; " + copy.format(tmp_path))
    assert tree_transactions(a.node) - before <= 2 * 30 + 10
    settle()
    assert b("listing('d', True)") == b(f"listing('{tmp_path}', True)")
