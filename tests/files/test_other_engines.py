"""Programs that use SQLite's format or its locks, but not both, and files that are not quite databases."""

import sqlite3
from contextlib import closing

import pytest

from harness import LONG, wait_for

COUNT = "SELECT count(*) FROM t"
INSERT = "INSERT INTO t VALUES (1)"
KEY = f'''PRAGMA key = "x'{"ab" * 48}'"'''

ENGINES = """
    def attempt(work):
        try:
            return work()
        except Exception as error:
            return f'{type(error).__name__}: {error}'

    def run(*statements):
        return attempt(lambda: [db.execute(each).fetchall() for each in statements][-1])

    def turso(name):
        import turso
        return attempt(lambda: globals().update(db=turso.connect(name, isolation_level=None)))

    def sqlcipher(name):
        import sqlcipher3
        globals().update(db=sqlcipher3.connect(name, timeout=30, isolation_level=None))"""


def sql(program, name, *statements):
    return program(f"calls.sql({name!r}, 'rwc', *{statements})")


def run(program, *statements):
    return program(f"run(*{statements})")


def glance(program, name):
    """Reads without waiting for a lock."""
    return program(f"""
        db = sqlite3.connect({name!r}, timeout=0)
        answer = run({COUNT!r})
        db.close()
        answer""")


@pytest.fixture
def start(program_on, samples):
    def start(node):
        program = program_on(node)
        program(ENGINES)
        program(f"calls.load_samples('{samples}')")
        return program

    return start


@pytest.mark.parametrize("is_reader_here", [True, False])
@pytest.mark.parametrize("is_killed", [True, False])
def test_sqlite_takes_no_file_from_turso(cluster, start, settle, is_reader_here, is_killed):
    """As on a local disk, the reader is locked out, and Turso keeps all its commits."""
    here, there = cluster.followers()
    writer, reader = start(here), start(here if is_reader_here else there)
    assert writer("turso('app.db')") is None
    assert run(writer, "CREATE TABLE t(x)", *[INSERT] * 5, COUNT) == [[5]]
    settle()
    assert "database is locked" in glance(reader, "app.db")
    assert run(writer, *[INSERT] * 5, COUNT) == [[10]]
    writer.kill() if is_killed else writer("db.close(); del db")
    settle()
    assert sql(reader, "app.db", COUNT) == [[10]]


@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_turso_and_sqlite_take_turns(cluster, start, settle, directory, mode):
    one, other = cluster.followers()
    first = start(one)
    sql(first, "app.db", f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)", INSERT)
    for rows, node in [(2, one), (4, other)]:
        settle()
        writer = start(node)
        assert writer("turso('app.db')") is None
        assert run(writer, INSERT, COUNT) == [[rows]]
        writer.close()
        settle()
        assert sql(first, "app.db", INSERT, COUNT) == [[rows + 1]]
    assert f"{directory}/app.db" in one.databases()


@pytest.mark.parametrize("is_here", [True, False])
def test_turso_gets_no_database_that_sqlite_has_open(cluster, start, settle, is_here):
    one, other = cluster.followers()
    holder, writer = start(one), start(one if is_here else other)
    holder(
        f"calls.connect('app.db', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t(x)', {INSERT!r})"
    )
    settle()
    assert writer("turso('app.db')") is not None
    assert holder(f"calls.connect('app.db', 'rw', {INSERT!r}, {COUNT!r})") == [[2]]


@pytest.mark.parametrize(
    "pragmas",
    [
        [],
        ["PRAGMA journal_mode = wal"],
        ["PRAGMA journal_mode = truncate"],
        ["PRAGMA journal_mode = memory"],
        ["PRAGMA locking_mode = exclusive"],
        ["PRAGMA cipher_plaintext_header_size = 32", "PRAGMA journal_mode = wal"],
    ],
    ids=str,
)
def test_sqlcipher_creates_its_file(cluster, start, settle, directory, pragmas):
    for rows, node in zip((1, 2), cluster.followers(), strict=True):
        program = start(node)
        program("sqlcipher('app.db')")
        create = "CREATE TABLE IF NOT EXISTS t(x)"
        assert run(program, KEY, *pragmas, create, INSERT, COUNT) == [[rows]]
        assert run(program, "PRAGMA integrity_check") == [["ok"]]
        program("db.close()")
        settle()
    assert f"{directory}/app.db" not in node.databases()


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_sqlcipher_writes_other_pages_before_the_first(cluster, start, settle, end):
    """A first transaction that is larger than the cache has begun as one of a database."""
    writer, reader = map(start, cluster.followers())
    writer("sqlcipher('app.db')")
    fill = "INSERT INTO t VALUES (randomblob(300000))"
    assert run(writer, KEY, "PRAGMA cache_size = 5", "BEGIN", "CREATE TABLE t(x)", fill, end) == []
    assert run(writer, "CREATE TABLE IF NOT EXISTS t(x)", INSERT) == []
    writer("db.close()")
    settle()
    reader("sqlcipher('app.db')")
    assert run(reader, KEY, COUNT) == [[1 + (end == "COMMIT")]]
    assert run(reader, "PRAGMA integrity_check") == [["ok"]]


def test_sqlcipher_encrypts_a_database(cluster, start, settle):
    writer, reader = map(start, cluster.followers())
    sql(writer, "plain.db", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", INSERT)
    writer("sqlcipher('plain.db')")
    attach = f"ATTACH 'app.db' AS new KEY {KEY.partition(' = ')[2]}"
    assert run(writer, attach, "SELECT sqlcipher_export('new')") == [[None]]
    writer("db.close()")
    settle()
    reader("sqlcipher('app.db')")
    assert run(reader, KEY, COUNT) == [[1]]


def test_an_empty_database_hides_nothing_that_another_node_has_written(cluster, start, settle):
    """A connection has read the empty file, and stays open."""
    early, writer = map(start, cluster.followers())
    assert early("calls.connect('app.db', 'rwc', 'SELECT * FROM sqlite_master')") == []
    settle()
    writer("calls.put_as_cp('app.db', 'rollback')")
    settle()
    assert early(f"calls.connect('app.db', 'rw', {INSERT!r}, {COUNT!r})") == [[6]]
    settle()
    assert sql(writer, "app.db", COUNT) == [[6]]


# Each has the offset of a byte, and the bits that are wrong in it.
DAMAGE = {"fewer pages": (31, 1), "a smaller page": (16, 0x18), "more pages": (30, 1)}


@pytest.mark.parametrize("damage", [*DAMAGE, "bytes after the end"])
@pytest.mark.parametrize("sample", ["rollback", "wal"])
def test_a_read_drops_no_byte_of_a_damaged_file(cluster, start, settle, samples, sample, damage):
    content = bytearray((samples / sample).read_bytes())
    if damage in DAMAGE:
        content[DAMAGE[damage][0]] ^= DAMAGE[damage][1]
    else:
        content += b"a signature"
    reader, other = map(start, cluster.followers())
    reader(f"write('app.db', {bytes(content)!r})")
    sql(reader, "app.db", COUNT)
    settle()
    assert other("open('app.db', 'rb').read().hex()") == content.hex()


def test_pages_with_reserved_bytes_keep_their_journal_mode(cluster, start, settle, tmp_path):
    """An extension such as cksumvfs keeps a checksum of the first page there, which the daemon cannot compute."""
    writer = start(cluster.leader())
    writer.sh(f"sqlite3 {tmp_path}/app.db '.filectrl reserve_bytes 8' 'CREATE TABLE t(x)'")
    writer(f"shutil.copy('{tmp_path}/app.db', '.')")
    assert sql(writer, "app.db", INSERT, COUNT) == [[1]]
    sql(writer, "later.db", "CREATE TABLE t(x)")
    wait_for(lambda: writer("open('later.db', 'rb').read()[18]") == 2, LONG, "WAL mode")
    assert sql(writer, "app.db", INSERT, COUNT) == [[2]]
    writer(f"shutil.copy('app.db', '{tmp_path}/copy.db')")
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert copy.execute("PRAGMA journal_mode").fetchall() == [("delete",)]


@pytest.mark.parametrize("is_here", [True, False])
def test_a_lock_on_the_whole_file_waits_for_the_connections(cluster, start, settle, is_here):
    one, other = cluster.followers()
    holder, locker = start(one), start(one if is_here else other)
    holder("calls.connect('app.db', 'rwc', 'PRAGMA journal_mode = wal', 'CREATE TABLE t(x)')")
    settle()
    assert locker.errno("file = open('app.db', 'r+b'); lockf(file, LOCK_EX | LOCK_NB)") == "EAGAIN"
    locker.begin("lockf(file, LOCK_EX)")
    assert holder(f"calls.connect('app.db', 'rw', {INSERT!r}, {COUNT!r})") == [[1]]
    holder("calls.disconnect('app.db')")
    assert locker.finish() == {"value": None}
    settle()
    assert "database is locked" in glance(holder, "app.db")
    locker("file.close()")
    assert sql(holder, "app.db", COUNT) == [[1]]
