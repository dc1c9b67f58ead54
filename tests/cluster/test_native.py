"""Tests of the native library, which caches read locks and batches the frames of a transaction."""

import errno
import os
import random
import shutil
import signal
from pathlib import Path

import pytest

from harness import LOG_SCHEMA, PROGRAM, Hung, run, shell, wait_for
from harness.applications import Program, content
from harness.processes import TIMEOUT_FACTOR
from harness.programs import native_library

COUNT = "SELECT count(*) FROM t"
INSERT = "INSERT INTO t VALUES (1)"


library = pytest.fixture(native_library)


@pytest.fixture
def node(cluster, db):
    """It has a table with one row."""
    node = cluster.followers()[0]
    if "passthrough=false" in node.log():
        pytest.skip("lock caches need FUSE passthrough")
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", INSERT)
    wait_for(lambda: not caches(node), 10, "the end of earlier programs")
    return node


@pytest.fixture
def reader(node, db, library):
    with Program(node.mount, LD_PRELOAD=library) as program:
        program(f"""
            db = sqlite3.connect('{db}', {10 * TIMEOUT_FACTOR}, isolation_level=None)
            def count(times=1):
                return [db.execute('{COUNT}').fetchall() for _ in range(times)][-1][0][0]
            def begin():
                count(3), db.execute('BEGIN'), count()
            count(30)""")
        assert len(caches(node)) == 1
        yield program


def caches(node):
    return list(node.data.glob("dbs/*/locks-*"))


def is_checkpoint_busy(node, db):
    return shell(node.db(db), "PRAGMA wal_checkpoint(TRUNCATE)", timeout=0.5).stdout[0] == "1"


def is_read(node, db):
    """Whether a reader keeps a program without the library from emptying the WAL."""
    node.sql(db, INSERT)
    # One try may meet the daemon's own checkpoint, or an election.
    return all(is_checkpoint_busy(node, db) for _ in range(3))


def is_unread(node, db):
    """The opposite of `is_read`. On a slow disk, the daemon's own checkpoint can outlast three tries."""
    node.sql(db, INSERT)
    return wait_for(lambda: not is_checkpoint_busy(node, db), 2, "an empty WAL")


def test_reads_make_no_requests(cluster, node, db, reader):
    """A program sleeps once for each request."""
    reader("import resource; sleeps = lambda: resource.getrusage(0).ru_nvcsw")
    for rows in (2, 3):
        cluster.leader().sql(db, INSERT)
        node.barrier()
        assert reader("before = sleeps(); count(5000)") == rows
        assert reader("sleeps() - before") < 100


def test_a_cached_lock_blocks_others_only_while_it_is_used(node, db, reader):
    """A cached read lock holds during a transaction, and gives way when it is idle."""
    assert is_unread(node, db)
    reader("begin()")
    assert is_read(node, db)
    assert reader("db.execute('PRAGMA shrink_memory'); count()") == 2
    reader("db.commit()")
    assert is_unread(node, db)


def test_a_read_snapshot_survives_commits_and_checkpoints(cluster, node, db, reader):
    """The daemon moves the read marks of idle locks only."""
    node.sql(db, "CREATE TABLE other(x)", "PRAGMA wal_checkpoint(TRUNCATE)")
    # The reader gets the first mark, which the daemon tries first.
    cluster.leader().sql(db, INSERT)
    node.barrier()
    reader("begin()")
    cluster.leader().sql(db, "INSERT INTO other VALUES (1)")
    node.barrier()
    node.sql(db, "PRAGMA wal_checkpoint")
    assert reader("db.execute('SELECT * FROM other').fetchall()") == []


def test_cached_locks_match_the_daemon_after_a_local_checkpoint(cluster, node, db, reader):
    """A reader that has run a checkpoint itself still holds a read lock in the daemon's table in its next
    transaction."""
    reader("import time; second = lambda: int(time.monotonic())")

    def reads_twice_in_one_second():
        """In a new second, the library would ask the daemon in any case."""
        began = reader("db.commit(); second()")
        # Both times it reads under the first mark.
        for code in (
            "count(3); _ = db.execute('PRAGMA wal_checkpoint(TRUNCATE)').fetchall()",
            "begin()",
        ):
            writer.run(INSERT)
            node.barrier()
            reader(code)
        return reader("second()") == began

    with cluster.leader().client(db) as writer:
        wait_for(reads_twice_in_one_second, 30)
    assert is_read(node, db)


def test_a_child_does_not_release_the_lock_of_its_parent(node, db, reader):
    """A child inherits no lock cache at `fork`, so ending its copy of a transaction leaves the parent's lock."""
    status = reader("""
        begin()
        if os.fork() == 0:
            db.commit(), os._exit(0)
        os.wait()[1]""")
    assert status == 0 and is_read(node, db)


@pytest.mark.parametrize(
    "end",
    ["os.kill(os.getpid(), 9)", "os.execlp('sleep', 'sleep', '99')", "db.close()"],
    ids=range(3),
)
def test_no_lock_stays_behind(node, db, reader, end):
    reader.begin(f"begin(); {end}")
    wait_for(lambda: not caches(node), 10, "the end of the lock cache")
    assert is_unread(node, db)


def test_a_closed_connection_does_not_keep_the_mount_busy(reader):
    mapped = "'locks-' in read('/proc/self/maps')"
    assert reader(mapped) and not reader(f"db.close(); {mapped}")


def test_a_stopped_program_gives_up_its_idle_lock(node, db, reader):
    reader.process.send_signal(signal.SIGSTOP)
    assert is_unread(node, db)
    reader.process.send_signal(signal.SIGCONT)
    assert reader("count()") == 2


@pytest.mark.parametrize("is_reading", [False, True])
def test_the_next_daemon_knows_the_locks(cluster, node, db, reader, is_reading):
    reader("begin()" if is_reading else "count(3)")
    cluster.kill(node)
    cluster.restart(node)
    assert is_read(node, db) if is_reading else is_unread(node, db)
    assert reader("db.commit(); count(3)") == 2 and is_unread(node, db)


def test_cached_reads_end_when_the_daemon_is_gone(cluster, node, reader):
    """The library asks the daemon at least once a second, so reads soon wait while the daemon is paused."""
    cluster.pause(node)
    with pytest.raises(Hung):
        wait_for(
            lambda: reader("count()", deadline=1 / TIMEOUT_FACTOR) is None, 5, "a read that waits"
        )
    cluster.resume(node)
    assert reader.finish() == {"value": 1}


def test_a_program_changes_its_journal_and_locking_modes(cluster, db, reader):
    modes = ["journal_mode=delete", "journal_mode=wal", "locking_mode=exclusive"]
    for rows, mode in enumerate([*modes, "locking_mode=normal"], 2):
        assert reader(f"db.execute('PRAGMA {mode}').fetchall()") == [[mode.split("=")[1]]]
        assert reader(f"db.execute('{INSERT}'); count(30)") == rows
    cluster.same(db)


def test_an_idle_lock_does_not_block_a_page_size_change(cluster, node, db, reader):
    resize = ["PRAGMA journal_mode = delete", "PRAGMA page_size = 1024", "VACUUM", INSERT]
    cluster.leader().sql(db, *resize)
    node.barrier()
    assert node.databases()[db]["page_size"] == 1024


def test_a_large_transaction_takes_few_requests(cluster, db, reader):
    reader("writes = lambda: int(read('/proc/self/io').split('syscw:')[1].split()[0])")
    large = "db.execute('INSERT INTO t VALUES (randomblob(1000000))')"
    assert reader(f"before = writes(); {large}; writes() - before") < 20
    cluster.same(db)


def test_a_commit_does_not_sync_the_wal_but_other_files_are_synced(
    cluster, node, db, library, tmp_path
):
    """A quorum has the transaction when the commit frame is written."""
    trace, other = tmp_path / "trace", tmp_path / "other.db"
    script = f"""
        ATTACH '{other}' AS other; PRAGMA other.journal_mode = wal; CREATE TABLE other.u(x);
        PRAGMA synchronous = full; PRAGMA other.synchronous = full;
        {f"{INSERT}; INSERT INTO u VALUES (1);" * 20}"""
    strace = ["strace", "-y", "-o", trace, "-e", "trace=fsync,fdatasync"]
    run(
        *strace,
        "-E",
        f"LD_PRELOAD={library}",
        "sqlite3",
        "-cmd",
        ".timeout 20000",
        node.db(db),
        script,
    )
    syncs = trace.read_text()
    assert syncs.count("other.db-wal") >= 20
    # SQLite also syncs the header of a new WAL, and before a checkpoint.
    assert syncs.count(f"{db}-wal") < 10
    cluster.same(db)


def script_of(seed):
    """Transactions that spill, write a page twice, and roll back in part or as a whole."""
    chance, lines = random.Random(seed), ["PRAGMA synchronous = full"]

    def change():
        text = f"printf('%.{chance.choice([9, 3000, 90_000])}c', '{chance.randrange(10)}')"
        which = f"WHERE rowid % 7 = {chance.randrange(7)}"
        insert = f"INSERT INTO t VALUES ({text})"
        return chance.choice(
            [insert, insert, f"UPDATE t SET x = {text} {which}", f"DELETE FROM t {which}"]
        )

    for _ in range(40):
        lines += [
            f"PRAGMA cache_size = {chance.choice([1, 1, 2000])}",
            "BEGIN",
            change(),
            "SAVEPOINT s",
        ]
        lines += [
            chance.choice([change(), change(), "ROLLBACK TO s"]) for _ in range(chance.randrange(6))
        ]
        lines += [
            "SELECT hex(sha3_query('SELECT * FROM t'))",
            chance.choice(["COMMIT", "COMMIT", "ROLLBACK"]),
        ]
    return lines


@pytest.mark.parametrize("psow", [0, 1])
def test_batched_frames_produce_the_same_database(cluster, node, db, library, tmp_path, psow):
    """A script gives the same output and content as on a plain disk. Without power-safe overwrite, SQLite pads each
    transaction."""
    plain = shell(tmp_path / db, "CREATE TABLE t(x)", INSERT, *script_of(psow))
    ours = shell(f"file:{node.db(db)}?psow={psow}", f".load {library}", *script_of(psow))
    assert ours.stdout == plain.stdout
    cluster.same(db)
    assert cluster.leader().content(db) == content(tmp_path / db)


def compiled(source, directory, *options):
    made = directory / Path(source).stem
    command = ["cc", "-std=gnu2x", "-O2", "-Wall", "-Werror", "-o", made]
    run(*command, Path(__file__).with_name(source), *options)
    return made


def test_a_commit_is_sent_whatever_the_order_and_the_split_of_its_writes(tmp_path):
    """The daemon gets the WAL that was written, for every order and split of a transaction's writes."""
    done = run(compiled("frame_orders.c", tmp_path), check=False)
    assert (done.returncode, done.stdout) == (0, "0 of 1282320 transactions have failed\n")


def test_a_commit_after_a_large_savepoint_arrives_if_the_order_changes(
    cluster, node, db, library, tmp_path
):
    """The frames after the rollback lie within the file, so their pages come first."""
    page_first = compiled("page_first.c", tmp_path, "-shared", "-fPIC", "-ldl")
    script = f"""
        PRAGMA synchronous = full; PRAGMA cache_size = 10;
        BEGIN IMMEDIATE; SAVEPOINT s; INSERT INTO t VALUES (randomblob(500000)); ROLLBACK TO s;
        {INSERT}; COMMIT"""
    with Program(node.mount, LD_PRELOAD=f"{page_first} {library}") as program:
        program(f"db = sqlite3.connect('{db}', {10 * TIMEOUT_FACTOR}, isolation_level=None)")
        program(f"_ = db.executescript({script!r})")
        cluster.leader().barrier()
        assert cluster.leader().sql(db, COUNT) == [[2]]
    cluster.same(db)


def test_a_commit_waits_for_the_majority(cluster, node, reader):
    """With batched frames, COMMIT still does not return while the other nodes are paused."""
    reader(f"db.execute('BEGIN'); _ = db.execute('{INSERT}')")
    others = [one for one in cluster.nodes if one is not node]
    for other in others:
        cluster.pause(other)
    with pytest.raises(Hung):
        reader("db.commit()", deadline=0.5 / TIMEOUT_FACTOR)
    for other in others:
        cluster.resume(other)


def test_writers_with_and_without_the_library_work_together(
    cluster, node, db, library, monkeypatch
):
    cluster.create(db, *LOG_SCHEMA)
    with node.client(db) as plain:
        monkeypatch.setenv("LD_PRELOAD", library)
        with cluster.writing(db, *cluster.nodes) as writers:
            wait_for(lambda: caches(node), 30, "a lock cache")
            for _ in range(20):
                plain.run("PRAGMA wal_checkpoint")
                assert plain.one("PRAGMA integrity_check") == "ok"
    assert cluster.check_log(db, writers)


@pytest.mark.parametrize(("switch", "expected"), [("1", 1), ("0", 0)])
def test_the_library_loads_as_an_extension_unless_disabled(
    node, db, library, monkeypatch, switch, expected
):
    monkeypatch.setenv("LITEFS_PY_NATIVE", switch)
    look = f".shell ls {node.data}/dbs/*"
    said = shell(node.db(db), f".load {library}", *[COUNT] * 30, look).stdout
    assert said.count("locks-") == expected


def test_a_second_copy_of_the_library_does_not_disturb_a_transaction(
    cluster, node, db, library, tmp_path
):
    second = shutil.copy(library, tmp_path)
    spill = ["PRAGMA cache_size = 1", "BEGIN", "INSERT INTO t VALUES (randomblob(100000))"]
    shell(node.db(db), f".load {library}", *spill, f".load {second}", "COMMIT")
    cluster.same(db)
    assert cluster.leader().sql(db, COUNT) == [[2]]


def test_the_library_loads_with_musl(library, tmp_path):
    if not shutil.which("musl-gcc"):
        pytest.skip("there is no musl-gcc")
    source = (
        "#include <errno.h>\n#include <fcntl.h>\nint main() { fcntl(99, F_GETFD); return errno; }"
    )
    (tmp_path / "main.c").write_text(source)
    run("musl-gcc", tmp_path / "main.c", "-o", tmp_path / "main")
    done = run("env", f"LD_PRELOAD={library}", tmp_path / "main", check=False)
    assert (done.returncode, done.stderr) == (errno.EBADF, "")


def test_the_native_command_repairs_its_copy_of_the_library(library, tmp_path):
    command = ["env", f"XDG_CACHE_HOME={tmp_path}", PROGRAM, "native"]
    path = run(*command).stdout.strip()
    os.truncate(path, 5)
    assert run(*command).stdout.strip() == path and path.startswith(str(tmp_path))
    run("cmp", path, library)


def test_a_frequently_read_wal_is_checkpointed(node, db):
    with node.client(db) as client:
        client.run("INSERT INTO t VALUES (zeroblob(2000000))")
        before = int(run("stat", "-c", "%s", node.db(db)).stdout)
        for _ in range(5):
            client.run("PRAGMA shrink_memory")
            client.run("PRAGMA integrity_check")
        size = ["stat", "-c", "%s", node.db(db)]
        wait_for(lambda: before < 2000000 < int(run(*size).stdout), 10, "a checkpoint")
