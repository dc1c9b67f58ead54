"""Programs that copy a closed database without SQLite, whatever they are called and however they open it."""

import os
import sqlite3
from contextlib import closing, contextmanager
from urllib.parse import quote

import pytest

from harness.api import UnixConnection

COUNT = "SELECT count(*) FROM t"
INSERT = "INSERT INTO t VALUES (randomblob(3000))"
FLAGS = {
    "cp": os.O_RDONLY,
    "restic": os.O_RDONLY | os.O_NOFOLLOW,
    "tar": os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK,
    "sqlite": os.O_RDWR | os.O_NOFOLLOW,
}


def sql(program, *statements):
    return program(f"calls.sql('app.db', 'rwc', *{statements})")


def rows_in(path):
    with closing(sqlite3.connect(path)) as copy:
        assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return copy.execute(COUNT).fetchone()[0]


@contextmanager
def slow_export(program, directory):
    """Fills the database with more than all buffers hold, so that the export lasts until it is read."""
    large = "CREATE TABLE large AS SELECT zeroblob(6000000)"
    sql(program, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", large)
    with closing(UnixConnection(program.node.socket, 30)) as api:
        api.request("GET", f"/databases/{quote(f'{directory}/app.db', safe='')}/export")
        yield api.getresponse()


@pytest.mark.parametrize("is_written_here", [True, False])
def test_a_copy_is_complete_while_the_node_reads_an_earlier_state(
    programs, directory, tmp_path, is_written_here
):
    """database-is-a-file: the export keeps the last commits from being checkpointed, and gets none of them itself."""
    a, b, _ = programs
    with slow_export(a, directory) as export:
        for number, (name, flags) in enumerate(FLAGS.items(), 1):
            b.node.barrier()
            assert sql(a if is_written_here else b, *[INSERT] * 5, COUNT) == [[5 * number]]
            a.node.barrier()
            a(
                f"with open(os.open('app.db', {flags}), 'rb') as it: write('{tmp_path / name}', it.read())"
            )
            assert rows_in(tmp_path / name) == 5 * number
        (tmp_path / "export").write_bytes(export.read())
    assert rows_in(tmp_path / "export") == 0
    assert sql(a, INSERT, "PRAGMA wal_checkpoint(TRUNCATE)", "PRAGMA integrity_check") == [["ok"]]
    a(f"shutil.copy('app.db', '{tmp_path}/last')")
    assert rows_in(tmp_path / "last") == 21


def test_a_connection_reads_its_own_state_after_a_copy(programs, directory, tmp_path):
    """The file has shown frames of the WAL, which later commits replace, and which a VACUUM cuts off."""
    a, _, _ = programs
    with slow_export(a, directory):
        sql(a, *[INSERT] * 20)
        a(f"shutil.copy('app.db', '{tmp_path}/first')")
        assert sql(a, "DELETE FROM t WHERE rowid > 2", "DROP TABLE large", "VACUUM", COUNT) == [[2]]
        a(f"shutil.copy('app.db', '{tmp_path}/second')")
    assert [rows_in(tmp_path / name) for name in ("first", "second")] == [20, 2]
    assert sql(a, INSERT, "PRAGMA wal_checkpoint(TRUNCATE)", "PRAGMA integrity_check") == [["ok"]]
    a(f"shutil.copy('app.db', '{tmp_path}/third')")
    assert rows_in(tmp_path / "third") == 3


@pytest.mark.parametrize("is_open_here", [True, False])
def test_no_program_moves_an_open_database_out_of_the_mount(
    programs, program_on, settle, tmp_path, is_open_here
):
    """The move is a copy of the main file and a removal, which would delete the commits in the WAL."""
    a, b, _ = programs
    holder = program_on(a.node) if is_open_here else b
    holder(
        f"calls.connect('app.db', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t(x)', {INSERT!r})"
    )
    settle()
    move = f"shutil.move('app.db', '{tmp_path}/moved.db')"
    assert a.errno(move) == "EBUSY"
    holder("calls.disconnect('app.db')")
    a(move)
    assert rows_in(tmp_path / "moved.db") == 1
    assert a("os.listdir()") == []


@pytest.mark.parametrize("suffixes", [["", "-wal"], ["-wal", ""], [""]], ids=str)
def test_a_program_removes_a_database_that_it_has_copied_with_its_wal(
    programs, program_on, tmp_path, suffixes
):
    """The connection was open during the copy, so the main file alone lacks its commit."""
    a = programs[0]
    holder = program_on(a.node)
    sql(holder, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    holder(f"calls.connect('app.db', 'rw', {INSERT!r})")
    for suffix in suffixes:
        a(f"shutil.copy('app.db{suffix}', '{tmp_path}')")
    holder("calls.disconnect('app.db')")
    assert a.errno("os.unlink('app.db')") == (None if "-wal" in suffixes else "EBUSY")
    assert rows_in(tmp_path / "app.db") == ("-wal" in suffixes)
