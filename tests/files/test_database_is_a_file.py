"""File calls on databases, case by case. test_reference_model.py generates sequences of them."""

import shutil
import sqlite3
import sys
import time
from contextlib import closing

import pytest

from harness import LONG, wait_for

COUNT = "SELECT count(*) FROM t"
INSERT = "INSERT INTO t VALUES (1)"
NEW = ("CREATE TABLE t(x)", INSERT)
THEN = 1_234_567_890_123_456_789


def sql(program, name, *statements, mode="rwc", user=0):
    """Returns the rows of the last statement, or the name of SQLite's error."""
    return program(f"calls.as_user({user}, calls.sql, {name!r}, {mode!r}, *{statements})")


def wait_for_upkeep(program):
    """When the daemon has switched a new database to WAL mode, it has also had its time for those used before."""
    sql(program, "later", *NEW)
    wait_for(lambda: program("open('later', 'rb').read()[18]") == 2, 10, "WAL mode")


@pytest.fixture
def programs(programs, samples):
    """These can copy the samples, and can use SQLite as other users."""
    for program in programs:
        program(f"calls.load_samples('{samples}'); calls.confine()")
    return programs


@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_a_closed_database_is_emptied_by_ftruncate_and_written_again(programs, settle, mode):
    """database-is-a-file: Node's fs.copyFile does so, and removes its target if a call fails."""
    a, b, c = programs
    for name, restorer in [("here.db", a), ("there.db", b)]:
        assert sql(a, name, f"PRAGMA journal_mode = {mode}", *NEW, COUNT) == [[1]]
        restorer.node.barrier()
        assert restorer(f"calls.put_as_node('{name}', 'rollback')")
        settle()
        assert [sql(program, name, COUNT) for program in (a, b, c)] == [[[5]]] * 3


RESTORES = {
    "tar": "tar -c -C {source} {names} | timeout 20 tar -x",
    "tarfile": "tar -cf {source}/all.tar -C {source} {names}; {python} -m tarfile -e {source}/all.tar",
    "cp": "for name in {names}; do cp {source}/$name .; done",
    "rsync": "for name in {names}; do rsync -I --inplace {source}/$name .; done",
}


@pytest.mark.parametrize("tool", RESTORES)
def test_a_wal_is_restored_before_its_database(programs, settle, samples, tmp_path, tool):
    """database-is-a-file: a closed database is in the way."""
    a, b, _ = programs
    assert sql(a, "killed", "PRAGMA journal_mode = wal", *NEW, COUNT) == [[1]]
    names = ["killed-wal", "killed-shm", "killed"]
    for name in names:
        shutil.copy(samples / name, tmp_path)
    a.sh(RESTORES[tool].format(source=tmp_path, names=" ".join(names), python=sys.executable))
    settle()
    assert sql(b, "killed", COUNT) == sql(a, "killed", COUNT) == [[14]]


def test_reading_changes_no_content_time_or_mode(programs, settle):
    """database-is-a-file: root and a user who may only read use connections of both kinds."""
    a, b, _ = programs
    counts = {"rollback": 5, "wal": 6}
    for name in counts:
        a(f"calls.put_as_cp('{name}', '{name}'); calls.utime('{name}', {THEN})")
        a(f"os.chown('{name}', 1001, 1001); os.chmod('{name}', 0o444)")
    before = a("os.chmod('.', 0o777); calls.survey()")
    settle()
    for program, user, mode in [(a, 1002, "ro"), (b, 0, "ro"), (a, 0, "rwc"), (b, 1002, "rwc")]:
        for name, count in counts.items():
            assert sql(program, name, COUNT, mode=mode, user=user) == [[count]]
    wait_for_upkeep(a)
    settle()
    for program in programs:
        assert program("calls.survey(left_out=set(os.listdir()) - {'rollback', 'wal'})") == before


def test_a_reader_does_not_make_a_database_of_an_empty_file(programs, settle):
    """database-is-a-file: the owner goes on to use it as an ordinary file."""
    a, b, _ = programs
    a("os.chmod('.', 0o1777); calls.as_user(1001, write, 'notes', '')")
    before = a("calls.survey()")
    settle()
    assert sql(b, "notes", "SELECT * FROM sqlite_master", user=1002) == []
    assert b("calls.survey()") == before
    wait_for_upkeep(b)
    settle()
    for program in programs:
        assert program("calls.survey(left_out=set(os.listdir()) - {'notes'})") == before
    a("calls.as_user(1001, calls.truncate, 'notes', 2)")
    a("calls.as_user(1001, write, 'notes', 'text', 'r+')")
    settle()
    assert b("read('notes')") == "text"


@pytest.mark.parametrize("statement", ["SELECT * FROM sqlite_master", "CREATE TABLE t(x)"])
def test_sqlite_removes_no_files_of_another_user_from_a_sticky_directory(
    programs, settle, statement
):
    """database-is-a-file: the daemon does nothing for a caller that the caller may not do."""
    a, b, _ = programs
    names = ["notes-wal", "notes-shm", "notes-journal"]
    a("os.chmod('.', 0o1777); os.umask(0o077)")
    a(f"for name in {names}: calls.as_user(1001, write, name, 'private')")
    before = a("calls.survey()")
    settle()
    sql(b, "notes", statement, user=1002)
    settle()
    for program in (a, b):
        assert program("calls.survey(left_out=['notes'])") == before


def test_a_user_commits_to_the_database_of_another_in_a_sticky_directory(programs):
    """database-is-a-file: the commit removes the journal, so that has to be the writer's own."""
    a = programs[0]
    a(
        "os.chmod('.', 0o1777); write('app.db', ''); os.chown('app.db', 1001, 1001); os.chmod('app.db', 0o666)"
    )
    script = "'CREATE TABLE t AS SELECT 7', 'SELECT * FROM t'"
    assert a(f"calls.as_user(1002, calls.sql, 'app.db', 'rw', {script})") == [[7]]


@pytest.mark.parametrize("restarts", [False, True])
def test_all_nodes_go_on_after_a_user_leaves_a_wal_that_it_cannot_remove(
    cluster, programs, settle, restarts
):
    """SQLite opens that WAL again, and commits a header without WAL mode through it."""
    a, b, _ = programs
    a("os.chmod('.', 0o1777); write('app.db', ''); os.chmod('app.db', 0o666)")
    assert sql(a, "app.db", "PRAGMA journal_mode = wal", *NEW, COUNT) == [[1]]
    assert sql(a, "app.db", "PRAGMA journal_mode = delete", INSERT, COUNT, user=1001) == [[2]]
    settle()
    for program in programs:
        # Reading the file makes the node run a checkpoint.
        assert program("open('app.db', 'rb').read()[18]") == 1
    if restarts:
        assert b(f"calls.connect('app.db', 'rw', {COUNT!r})") == [[2]]
        cluster.kill(b.node)
        cluster.restart(b.node)
    for rows, program in enumerate(programs * 2, 3):
        assert sql(program, "app.db", INSERT, COUNT) == [[rows]]
        settle()
    assert [sql(program, "app.db", COUNT) for program in programs] == [[[8]]] * 3


def test_a_new_database_hides_no_file_with_the_name_of_its_position(programs, settle):
    """database-is-a-file: the position shows only when the ordinary file is gone."""
    a, b, _ = programs
    a("write('shop-pos', 'point of sale')")
    assert sql(a, "shop", *NEW, COUNT) == [[1]]
    settle()
    for program in (a, b):
        assert program("'shop-pos' in os.listdir() and read('shop-pos')") == "point of sale"
    b("write('shop-pos', ' 2', 'a'); os.rename('shop-pos', 'till')")
    settle()
    assert a("read('till')") == "point of sale 2"
    wait_for(lambda: a.errno("read('shop-pos')") is None, 10, "the position")
    assert "shop-pos" not in a("os.listdir()")


@pytest.mark.parametrize(
    ("sample", "answer"),
    [("text", "SQLITE_NOTADB"), ("damaged", "SQLITE_CORRUPT"), ("cut", "SQLITE_CORRUPT")],
)
def test_an_application_detects_damage_and_starts_a_new_database(programs, settle, sample, answer):
    """database-is-a-file: it gets SQLite's own answer, and moves the file aside."""
    a, b, _ = programs
    a(f"calls.put_as_cp('app.db', '{sample}')")
    settle()
    assert sql(b, "app.db", COUNT) == sql(b, "app.db", INSERT) == answer
    b("os.rename('app.db', 'app.db.bad')")
    assert sql(b, "app.db", *NEW, COUNT) == [[1]]
    settle()
    assert a(f"open('app.db.bad', 'rb').read() == calls.samples['{sample}']")
    assert sql(a, "app.db", COUNT) == [[1]]


def test_a_database_with_an_unused_page_works(programs, settle):
    """database-is-a-file: quick_check remarks on the page, and VACUUM removes it."""
    a, b, _ = programs
    a("calls.put_as_cp('app.db', 'unused-page')")
    assert "never used" in str(sql(a, "app.db", "PRAGMA quick_check"))
    assert sql(a, "app.db", INSERT, COUNT) == [[6]]
    settle()
    assert sql(b, "app.db", INSERT, "VACUUM", "PRAGMA quick_check") == [["ok"]]
    settle()
    assert sql(a, "app.db", COUNT) == [[7]]


def test_a_database_has_one_mtime_on_all_nodes(cluster, programs, program_on, settle):
    """database-is-a-file: it is that of the last commit or the one that was set, also after a restart."""
    a, b, c = programs

    def mtimes(*programs):
        settle()
        return {program("os.stat('app.db').st_mtime_ns") for program in programs}

    sql(a, "app.db", "PRAGMA journal_mode = wal", *NEW)
    assert len(mtimes(a, b, c)) == 1
    b(f"calls.utime('app.db', {THEN})")
    assert sql(c, "app.db", COUNT) == [[1]]
    assert mtimes(a, b, c) == {THEN}
    began = time.time_ns()
    assert sql(b, "app.db", INSERT, COUNT) == [[2]]
    (committed,) = mtimes(a, b, c)
    # The clock of file systems may be a tick behind.
    assert began - 10**8 <= committed <= time.time_ns()
    cluster.restart(a.node)
    assert mtimes(program_on(a.node), b, c) == {committed}


def test_a_database_that_is_being_deleted_is_whole_or_gone(programs, settle):
    """database-is-a-file: what another node sees for a moment would stay if the deleting node failed then."""
    a, b, c = programs
    names = [f"{number}.db" for number in range(8)]
    for name in names:
        sql(a, name, *NEW)
    settle()
    for name in names:
        for watcher in (b, c):
            watcher.begin(f"""
                smallest = 4096
                try:
                    while True: smallest = min(smallest, os.stat('{name}').st_size)
                except FileNotFoundError: pass
                smallest""")
        a(f"os.unlink('{name}')")
        assert [watcher.finish() for watcher in (b, c)] == [{"value": 4096}] * 2


@pytest.mark.parametrize("copy", ["rsync -I app.db {}", "dd iflag=nofollow if=app.db of={}"])
def test_a_copy_of_a_closed_database_is_complete_on_another_node(programs, tmp_path, copy):
    """database-is-a-file: these programs open the file with the same flags as a read-only connection."""
    a, b, _ = programs
    sql(a, "app.db", "PRAGMA journal_mode = wal", *NEW)
    for rows in (2, 3, 4):
        assert sql(a, "app.db", "INSERT INTO t VALUES (randomblob(9000))", COUNT) == [[rows]]
        b.node.barrier()
        b.sh(copy.format(tmp_path / "copy.db"))
        with closing(sqlite3.connect(tmp_path / "copy.db")) as copied:
            assert copied.execute(COUNT).fetchall() == [(rows,)]


def test_a_directory_is_removed_while_its_database_is_open(programs, settle):
    """database-is-a-file."""
    a, b, _ = programs
    a("os.mkdir('tenant')")
    a(f"calls.connect('tenant/app.db', 'rwc', 'PRAGMA journal_mode = wal', *{NEW})")
    a.sh("rm -r tenant")
    settle()
    assert a("os.listdir()") == b("os.listdir()") == []
    a("calls.disconnect('tenant/app.db'); os.mkdir('tenant')")
    assert sql(a, "tenant/app.db", *NEW, COUNT) == [[1]]


def test_a_wal_database_with_two_names_is_open_on_one_node_at_a_time(programs, settle):
    """It stays an ordinary file. Programs that mapped its wal-index on two nodes could get SIGBUS."""
    a, b, c = programs

    def is_refused(answer):
        # The file is busy until the first node has published its writes.
        assert answer in ("SQLITE_BUSY", "SQLITE_PROTOCOL")
        return answer == "SQLITE_PROTOCOL"

    a("calls.put_as_cp('app.db', 'wal'); os.link('app.db', 'kept.db')")
    assert a(f"calls.connect('app.db', 'rw', {INSERT!r}, {COUNT!r})") == [[7]]
    settle()
    wait_for(lambda: is_refused(sql(b, "app.db", INSERT)), LONG, "the refusal")
    b.node.wait_for_log("use it on one node at a time")
    a("calls.disconnect('app.db')")
    for rows, program in [(8, b), (9, c)]:
        settle()
        assert sql(program, "app.db", INSERT, COUNT) == [[rows]]


@pytest.mark.parametrize("mode", ["truncate", "persist"])
def test_a_pool_of_connections_keeps_the_journal_mode_that_it_has_chosen(programs, mode):
    """After a switch to WAL mode, no connection could leave that while another one is open."""
    a = programs[0]
    choice = f"PRAGMA journal_mode = {mode}"
    assert sql(a, "app.db", choice, *NEW, COUNT) == [[1]]
    wait_for_upkeep(a)
    assert a(f"calls.connect('./app.db', 'rw', {COUNT!r})") == [[1]]
    assert sql(a, "app.db", choice) == [[mode]]
