"""Databases in directories: made, copied, moved and removed as files."""

import json
import shutil

import pytest

from harness import LOG_SCHEMA, SqlError, end_process, run, shell, spawn, wait_for
from harness.backups import LITESTREAMS, ROWS, TABLE, litestream, refusal, rows
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow

COUNT = "SELECT count(*) FROM t"


def sql(program, name, *statements):
    return shell(program.directory / name, *statements).stdout.strip()


def test_a_database_is_known_by_its_path(cluster, programs, directory, tmp_path):
    a, b, _ = programs
    name = f"{directory}/.hidden/app.db"
    a("os.mkdir('.hidden')")
    cluster.create(name, *LOG_SCHEMA, on=a.node)
    with cluster.writing(name, *cluster.nodes) as writers:
        a("os.chmod('.hidden/app.db', 0o600)")
    assert cluster.check_log(name, writers)
    assert b("os.stat('.hidden/app.db').st_mode") == 0o100600
    assert f'database="{name}"' in b.node.ask("/metrics")[1]
    node = ["--config", b.node.config]
    cluster.command("export", name, tmp_path / "out.db", *node)
    cluster.command("import", tmp_path / "out.db", f"{directory}/x/y/in.db", *node)
    assert sql(b, "x/y/in.db", ".dump") == sql(b, ".hidden/app.db", ".dump")
    onto_directory = ["import", tmp_path / "out.db", f"{directory}/x", *node]
    assert "in the way" in refusal(cluster.command(*onto_directory, check=False))
    checked = json.loads(cluster.command("check", "--json", *node).stdout)
    assert {name, ".litefs-files"} <= {one["name"] for one in checked}
    assert b.errno("os.rmdir('x/y')") == "ENOTEMPTY"
    b("shutil.rmtree('x'); shutil.rmtree('.hidden')")
    assert not [name for name in b.node.databases() if name.startswith(directory)]


@pytest.fixture
def crashed(program_in, tmp_path):
    """The directory of an application that was killed: with rows in a WAL, and in the middle of a transaction."""
    application = program_in(tmp_path)
    application(f"""
        wal, bank = (sqlite3.connect(name, isolation_level=None) for name in ('app.db', 'bank.db'))
        wal.executescript('PRAGMA journal_mode = wal; {TABLE}; {ROWS}')
        bank.executescript('{TABLE}; {ROWS}; PRAGMA cache_size = 1; BEGIN; UPDATE t SET x = zeroblob(2000)')
        os.mkdir('media'); write('media/photo', 'pixels'); os.chown('media/photo', 5, 6); os.symlink('media', 'link')""")
    application.kill()
    return program_in(tmp_path)


COPIES = {
    "cp": "cp -a {}/. .",
    "tar": "tar -c --posix -C {} . | tar -x",
    "rsync": "rsync -a {}/ .",
    "mv": "mv {}/* .",
}


@pytest.mark.parametrize("tool", COPIES)
def test_a_copy_becomes_a_database_with_its_wal_or_journal(programs, crashed, settle, tool):
    """A copied file becomes a database at SQLite's first lock, together with its WAL or journal, and keeps its
    inode."""
    if not shutil.which(tool):
        pytest.skip(f"there is no {tool}")
    a, b, c = programs
    original = crashed(f"listing(times={tool != 'rsync'})")
    a.sh(COPIES[tool].format(crashed.directory))
    settle()
    assert b(f"listing(times={tool != 'rsync'})") == original
    inode = c("early = sqlite3.connect('app.db'); os.stat('app.db').st_ino")
    assert sql(b, "bank.db", f"{COUNT} WHERE x <> zeroblob(2000)") == "40"
    assert sql(b, "app.db", ROWS, COUNT) == "80"
    assert c(f"early.executescript('{ROWS}').execute('{COUNT}').fetchone()") == [120]
    assert c("os.stat('app.db').st_ino") == inode


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize("rounds", [2, slow(8)])
def test_all_nodes_begin_with_one_file_at_once(
    cluster, program_on, crashed, settle, is_copy, rounds
):
    programs = [program_on(node) for node in cluster.nodes * 2]
    script = f"CREATE TABLE IF NOT EXISTS t(x); {ROWS}"
    busy = 20 * TIMEOUT_FACTOR
    for number in range(rounds):
        if is_copy:
            programs[0].sh(f"for s in '' -wal; do cp {crashed.directory}/app.db$s {number}$s; done")
        for program in programs:
            program.begin(
                f"db = sqlite3.connect('{number}', {busy}); _ = db.executescript('{script}')"
            )
        assert [program.finish() for program in programs] == [{"value": None}] * 6
        settle()
        for program in programs:
            assert program(f"db.execute('{COUNT}').fetchone()") == [40 * (6 + is_copy)]


@pytest.mark.parametrize(
    ("command", "path", "count"),
    [
        ("mv old/app.db new.db", "new.db", "80"),
        ("mv old new", "new/app.db", "80"),
        ("mv other.db old/app.db", "old/app.db", "40"),
        ("cp other.db old/app.db", "old/app.db", "40"),
        ("mv old/app.db $OUT; mv $OUT back.db", "back.db", "80"),
    ],
    ids=range(5),
)
def test_a_database_is_moved_or_replaced_unless_it_is_open(
    programs, directory, settle, tmp_path, command, path, count
):
    """The command fails with EBUSY while a program on another node has the database open, and succeeds afterwards."""
    a, b, c = programs
    command = f"OUT={tmp_path}/out.db; {command}"
    a("os.mkdir('old')")
    sql(a, "old/app.db", TABLE, ROWS, f"VACUUM INTO '{a.directory}/other.db'")
    settle()
    with b.node.client(f"{directory}/old/app.db") as user:
        user.one(COUNT)
        assert "busy" in a.sh(command, check=False).stderr
        user.run(ROWS)
        user.close()
    a.node.wait_for_log(f"a program on {b.node.name} has the database")
    settle()
    # A move out of the mount is refused while the file alone is not complete.
    wait_for(lambda: a.sh(command, check="$OUT" not in command).returncode == 0, 20, "the move")
    settle()
    assert sql(c, path, COUNT, "PRAGMA integrity_check", ROWS) == f"{count}\nok"
    assert path == "old/app.db" or not c("os.path.exists('old/app.db')")


def test_a_program_moves_a_database_that_it_alone_has_open(programs, program_on, settle):
    """A process may rename a database in WAL mode that no other process has open, as PocketBase's restore does."""
    a, b, _ = programs
    connect = "db = sqlite3.connect('app.db', isolation_level=None)"
    a(f"{connect}; _ = db.executescript('PRAGMA journal_mode = wal; {TABLE}; {ROWS}')")
    neighbour = program_on(a.node)
    neighbour(f"{connect}; db.execute('{COUNT}').fetchall()")
    assert a.errno("os.rename('app.db', 'old.db')") == "EBUSY"
    neighbour("db.close()")
    assert a.errno("db.execute('BEGIN IMMEDIATE'); os.rename('app.db', 'old.db')") == "EBUSY"
    assert a.errno("db.commit(); write('new', ''); os.rename('new', 'app.db')") == "EBUSY"
    a("for name in sorted(os.listdir()): os.rename(name, name.replace('app', 'old'))")
    a(f"""
        try: db.executescript('{ROWS}')
        except sqlite3.Error as error: said = str(error)""")
    assert "unable to open" in a("said")
    settle()
    assert sql(b, "old.db", COUNT) == "40"


def test_a_database_in_the_root_directory_keeps_its_mode_on_all_nodes(cluster, program_in, settle):
    a, b = (program_in(node.mount) for node in cluster.followers())
    a("write('private.db', ''); os.chmod('private.db', 0o600)")
    for name, mode in [("new.db", 0o100644), ("private.db", 0o100600)]:
        sql(a, name, TABLE)
        settle()
        assert b(f"os.stat('{name}').st_mode") == mode
    leader = cluster.leader()
    assert leader.databases(tree=True).keys() - leader.databases().keys() == {".litefs-files"}


def test_an_imported_database_has_one_flock(cluster, programs, directory, crashed, settle):
    """It has no entry when the first node opens it, and has one when the second does."""
    a, b, _ = programs
    place = [f"{directory}/in.db", "--config", a.node.config]
    cluster.command("import", crashed.directory / "app.db", *place)
    take = "file = open('in.db'); flock(file, LOCK_EX | LOCK_NB)"
    a(f"{take}; os.chmod('in.db', 0o600)")
    settle()
    assert b.errno(take) == "EAGAIN"


def test_an_invalid_database_stays_an_ordinary_file(programs, directory, crashed, settle):
    """database-is-a-file: SQLite gives its own answers, and takes the file as soon as it is whole."""
    a, b, _ = programs
    sql(crashed, "bank.db", COUNT)
    a(f"whole = open('{crashed.directory}/bank.db', 'rb').read()")
    a(
        "write('cipher.db', whole[:100] + random.Random(1).randbytes(len(whole) - 100)); write('text.db', 'text')"
    )
    a("half = open('half.db', 'wb', 0); half.write(whole[:9000]); os.fsync(half)")
    settle()
    before = b("listing()")
    for name, answer in [("cipher.db", "CORRUPT"), ("text.db", "NOTADB"), ("half.db", "CORRUPT")]:
        with pytest.raises(SqlError, match=f"SQLITE_{answer}"):
            b.node.sql(f"{directory}/{name}", TABLE)
    assert b("listing()") == before
    a("half.write(whole[9000:]); half.close()")
    settle()
    assert sql(b, "half.db", COUNT) == "40"


def test_a_database_that_was_only_opened_hides_no_file(programs, settle):
    a, b, _ = programs
    for name in ("filled", "removed"):
        assert sql(a, name, "SELECT count(*) FROM sqlite_master") == "0"
    settle()
    b("write('filled', 'text'); os.unlink('removed')")
    settle()
    assert a("os.listdir(), read('filled')") == [["filled"], "text"]


def test_a_directory_with_a_kept_journal_is_removed(programs):
    a = programs[0]
    a("os.mkdir('old'); db = sqlite3.connect('old/app.db')")
    sql(a, "old/app.db", "PRAGMA journal_mode = wal", TABLE)
    a(f"_ = db.executescript('PRAGMA journal_mode = persist; {ROWS}')")
    assert a.sh("ls old; rm -r old; ls").stdout.split() == ["app.db", "app.db-journal"]


def test_temporary_files_of_sqlite(programs):
    a = programs[0]
    spill = f"PRAGMA temp.cache_size = 1; CREATE TEMP TABLE t(x); {ROWS}; {ROWS}; {COUNT}"
    assert a.sh(f"SQLITE_TMPDIR=$PWD sqlite3 :memory: '{spill}'; ls -A").stdout == "80\n"


def test_litestream_beside_an_application(programs, tmp_path):
    """Its own files lie beside the database, and the application writes on two nodes."""
    program = litestream(LITESTREAMS[-1])
    a, b, _ = programs
    url, file = f"file://{tmp_path}/replica", tmp_path / "restored.db"

    def restored_rows():
        file.unlink(missing_ok=True)
        run(program, "restore", "-o", file, url, check=False)
        return file.exists() and rows(file)

    sql(a, "app.db", "PRAGMA journal_mode = wal", TABLE)
    wait_for(lambda: a("os.listdir()") == ["app.db"], 10, "an empty WAL")
    replicator = spawn(program, "replicate", a.directory / "app.db", url, log=tmp_path / "log")
    try:
        wait_for(lambda: restored_rows() is not False, 30, "Litestream's first copy")
        for count, writer in [(40, a), (80, b), (120, a)]:
            writer.node.barrier()
            sql(writer, "app.db", ROWS)
            wait_for(lambda count=count: restored_rows() == count, 30, "Litestream's copy")
    finally:
        replicator.terminate()
        end_process(replicator)
    assert b("os.listdir('.app.db-litestream')")
