"""A node that is slow with the tree takes turns with a busy one, and shows no empty database."""

from contextlib import contextmanager

import pytest

from harness.slow_calls import slow_calls, thread_named


@contextmanager
def busy(program):
    """Keeps changing the tree in the background."""
    program("""
        import concurrent.futures, threading
        over = threading.Event()
        def change():
            while not over.wait(0.15):
                write('busy', os.urandom(8).hex())
        changes = concurrent.futures.ThreadPoolExecutor().submit(change)""")
    yield
    program("over.set(); changes.result()")


@pytest.fixture
def slow(programs):
    programs[0]("os.mkdir('first')")
    return programs[0]


def test_a_node_with_slow_transactions_commits(programs, slow, tmp_path):
    """written-back: each transaction reads several pages, and takes longer than the lock's usual reservation."""
    thread, log = thread_named(slow.node.pid, "files-commit"), tmp_path / "trace"
    with busy(programs[-1]), slow_calls(thread, "pread64", 0.06, log):
        slow("for n in range(3): os.mkdir(str(n))")
    assert "DELAYED" in log.read_text()


def test_a_node_that_applies_slowly_commits(programs, slow, tmp_path):
    """written-back: the node needs longer than the usual reservation to catch up after each grant."""
    (wal,), log = slow.node.data.glob("dbs/*/wal"), tmp_path / "trace"
    with slow_calls(slow.node.pid, "pwrite64", 0.3, log, "-f", "-P", wal), busy(programs[-1]):
        programs[-1]("os.mkdir('a'); os.mkdir('b')")
        slow("os.mkdir('c')")
    assert "DELAYED" in log.read_text()


@pytest.mark.parametrize("call", ["os.unlink('app.db')", "os.rename('app.db', 'moved.db')"])
def test_a_node_that_applies_slowly_shows_a_database_whole_or_gone(
    programs, slow, settle, tmp_path, call
):
    """database-is-a-file: the tree gets the entry's change after the deletion, and after its announcement has
    expired."""
    (wal,), log, writer = slow.node.data.glob("dbs/*/wal"), tmp_path / "trace", programs[-1]
    writer("_ = calls.sql('app.db', 'rwc', 'CREATE TABLE t(x)')")
    settle()
    with slow_calls(slow.node.pid, "pwrite64", 1, log, "-f", "-P", wal):
        slow.begin("""
            smallest = 4096
            try:
                while True: smallest = min(smallest, os.stat('app.db').st_size)
            except FileNotFoundError: pass
            smallest""")
        writer(call)
        assert slow.finish() == {"value": 4096}
    assert "DELAYED" in log.read_text()
    settle()
