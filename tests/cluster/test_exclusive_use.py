"""`locking_mode=EXCLUSIVE`, and journal modes that differ between nodes."""

import os
import random
import re
import shutil
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from harness import SqlError, shell, wait_for
from harness.api import UnixConnection
from harness.fixtures import SCALED_UNLINK_TIMEOUT

# If EXCLUSIVE is set before the first access, SQLite keeps the wal-index in its own memory. If it is set later,
# SQLite uses the shared one.
KINDS = {
    "own index": ["PRAGMA locking_mode = exclusive", "SELECT count(*) FROM t"],
    "shared index": ["SELECT count(*) FROM t", "PRAGMA locking_mode = exclusive"],
}

WITH_JOURNAL = ["PRAGMA journal_mode = delete", "PRAGMA locking_mode = exclusive"]
FILL = "INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 30"


@pytest.fixture(scope="module")
def settings():
    return SCALED_UNLINK_TIMEOUT


@pytest.fixture(params=KINDS)
def begin(request):
    return KINDS[request.param]


def started(cluster, db):
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", "INSERT INTO t VALUES (0)")


def run_all(client, *statements):
    for statement in statements:
        client.run(statement)


def test_many_transactions_and_checkpoints_under_one_lock(cluster, db, begin):
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as client, other.client(db) as reader:
        for statement in begin:
            client.run(statement)
        for number in range(1, 31):
            client.run("INSERT INTO t VALUES (?)", number)
            if number % 10 == 0:
                client.run("PRAGMA wal_checkpoint(truncate)")
            if number % 7 == 0:
                client.run("BEGIN")
                client.run("DELETE FROM t")
                client.run("ROLLBACK")
        other.barrier()
        assert reader.one("SELECT count(*) FROM t") == 31, "readers elsewhere go on"
        with pytest.raises(SqlError):
            other.sql(db, "PRAGMA busy_timeout = 200", "INSERT INTO t VALUES (-1)")
        with pytest.raises(SqlError):
            node.sql(db, "PRAGMA busy_timeout = 200", "SELECT * FROM t")
    other.sql(db, "INSERT INTO t VALUES (31)")
    cluster.same(db)
    assert node.sql(db, "SELECT count(*), sum(x) FROM t") == [[32, 496]]


def test_a_checkpoint_of_the_daemon_does_not_fail_that_of_the_program(cluster, db, begin):
    """Each commit has enough frames to start a checkpoint of the daemon."""
    cluster.create(db, "PRAGMA page_size = 512", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    with cluster.leader().client(db) as client:
        run_all(client, *begin, "PRAGMA wal_autocheckpoint = 0")
        for _ in range(5):
            client.run("REPLACE INTO t(rowid, x) VALUES (1, randomblob(600000))")
            client.run("PRAGMA wal_checkpoint")
    cluster.same(db)


def test_the_daemon_reads_while_a_program_holds_the_lock(cluster, db, begin, tmp_path):
    """The daemon has to read for an export or a joining node, and a program may hold its lock for months."""
    started(cluster, db)
    node = cluster.followers()[0]
    with node.client(db) as client:
        for statement in begin:
            client.run(statement)
        for round in range(1, 4):
            client.run("INSERT INTO t SELECT randomblob(2000) FROM pragma_function_list LIMIT 60")
            copy = tmp_path / f"{round}.db"
            cluster.command("export", db, copy, "--dir", cluster.directory, "--node", node.name)
            with closing(sqlite3.connect(copy)) as copied:
                assert copied.execute("SELECT count(*) FROM t").fetchone() == (60 * round + 1,)
                assert copied.execute("PRAGMA integrity_check").fetchone() == ("ok",)
            busy, _, _ = client.run("PRAGMA wal_checkpoint(truncate)")[0]
            assert busy == 0
    cluster.same(db)


def test_a_node_catches_up_while_a_journal_writer_holds_the_lock(make_cluster, settings, db):
    """converges: the leader has to send the database while a local program holds it exclusively."""
    cluster = make_cluster(settings=settings | {"log_purge_bytes: 64MiB": "log_purge_bytes: 1MiB"})
    started(cluster, db)
    leader, away = cluster.leader(), cluster.followers()[0]
    cluster.kill(away, signal.SIGTERM)
    with leader.client(db) as client:
        run_all(client, *WITH_JOURNAL)
        cluster.outgrow_log(lambda: client.run("INSERT INTO t VALUES (randomblob(500000))"))
        restart = cluster.restarting(away)

        def is_back():
            client.run("UPDATE t SET x = randomblob(5000) WHERE rowid = 1")
            return restart.poll() is not None

        wait_for(is_back, 60, f"{away} to catch up")
        cluster.has_restarted(away)
        cluster.settle(db)
        assert "litefs_py_snapshots_received_total 0" not in away.ask("/metrics")[1]
    cluster.same(db)
    cluster.stop()


def test_a_checkpoint_does_not_overwrite_a_running_export(cluster, db, tmp_path):
    """A checkpoint in exclusive locking mode has to fail while the daemon reads the database. The holder requests no
    lock that would keep it from overwriting what the daemon reads."""
    started(cluster, db)
    node = cluster.followers()[0]
    with node.client(db) as client, closing(UnixConnection(node.socket, 30)) as api:
        # This is more than all buffers hold, so the export lasts until it is read.
        run_all(client, *KINDS["own index"], "INSERT INTO t VALUES (zeroblob(6000000))")
        client.run("CREATE TABLE last AS SELECT 1 AS x")
        api.request("GET", f"/databases/{db}/export")
        export = api.getresponse()
        client.run("UPDATE last SET x = 2")
        with pytest.raises(SqlError):
            client.run("PRAGMA wal_checkpoint")
        node.wait_for_log("next checkpoint does the work")
        (tmp_path / db).write_bytes(export.read())
    assert shell(tmp_path / db, "SELECT x FROM last").stdout == "1\n"
    assert node.sql(db, "SELECT x FROM last") == [[2]]


def test_commits_of_a_killed_lock_holder_survive(cluster, db, begin):
    started(cluster, db)
    node, other = cluster.followers()
    client = node.client(db)
    for statement in begin:
        client.run(statement)
    for number in range(1, 6):
        client.run("INSERT INTO t VALUES (?)", number)
    client.run("BEGIN")
    client.run("INSERT INTO t VALUES (100)")
    client.kill()
    assert node.sql(db, "SELECT sum(x) FROM t") == [[15]]
    other.sql(db, "INSERT INTO t VALUES (6)")
    cluster.same(db)
    assert node.sql(db, "SELECT sum(x) FROM t") == [[21]]


def test_normal_locking_mode_releases_the_lock(cluster, db):
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as client:
        for statement in KINDS["shared index"]:
            client.run(statement)
        client.run("INSERT INTO t VALUES (1)")
        client.run("PRAGMA locking_mode = normal")
        client.run("INSERT INTO t VALUES (2)")
        other.sql(db, "INSERT INTO t VALUES (3)")
        node.barrier()
        assert client.one("SELECT sum(x) FROM t") == 6
    cluster.same(db)


@pytest.mark.parametrize("mode", ["delete", "truncate", "persist"])
def test_exclusive_with_a_rollback_journal(cluster, db, mode):
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as client:
        assert client.one(f"PRAGMA journal_mode = {mode}") == mode
        client.run("PRAGMA locking_mode = exclusive")
        for number in range(1, 11):
            client.run("INSERT INTO t VALUES (?)", number)
            if number % 4 == 0:
                client.run("BEGIN")
                client.run("DELETE FROM t")
                client.run("ROLLBACK")
        other.barrier()
        assert other.sql(db, "SELECT sum(x) FROM t") == [[55]]
    cluster.same(db)


def test_each_node_has_its_own_journal_mode(cluster, db):
    started(cluster, db)
    node, other = cluster.followers()
    for round in range(3):
        for mode in ("delete", "truncate", "persist", "wal"):
            with node.client(db) as client:
                assert client.one(f"PRAGMA journal_mode = {mode}") == mode
                client.run("INSERT INTO t VALUES (1)")
            assert other.sql(db, "PRAGMA journal_mode") == [["wal"]]
            other.sql(db, "INSERT INTO t VALUES (1)")
            node.barrier()
            expected = "wal" if mode == "wal" else "delete"
            assert node.sql(db, "PRAGMA journal_mode") == [[expected]]
    cluster.same(db)
    assert node.sql(db, "SELECT sum(x) FROM t") == [[24]]


def test_a_change_of_the_journal_mode_is_busy_while_another_node_writes(cluster, db):
    """The busy timeout is longer than the test's deadline, so the error shows that SQLite has not used it."""
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db, timeout=3600) as client, other.client(db) as writer:
        writer.run("BEGIN IMMEDIATE")
        with pytest.raises(SqlError, match="locked"):
            client.run_once("PRAGMA journal_mode = delete")
        with ThreadPoolExecutor() as threads:
            mode = threads.submit(client.one, "PRAGMA journal_mode = delete")
            run_all(writer, "INSERT INTO t VALUES (2)", "COMMIT")
            assert mode.result() == "delete"
        assert client.one("SELECT sum(x) FROM t") == 2
    cluster.same(db)


def test_nodes_in_different_journal_modes_see_each_other(cluster, db):
    """Open connections with page caches, one in each mode, write the same rows in turns."""
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as journal, node.client(db) as second, other.client(db) as wal:
        assert journal.one("PRAGMA journal_mode = delete") == "delete"
        wal.run("CREATE TABLE u(id INTEGER PRIMARY KEY, n INTEGER, pad TEXT)")
        rows = "WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r WHERE i < 300)"
        wal.run(f"INSERT INTO u {rows} SELECT i, 0, hex(zeroblob(i % 90)) FROM r")
        # Preparing a statement only reads the schema, so it does not wait for the other node's commits.
        node.barrier()
        change = "UPDATE u SET n = n + 1, pad = hex(zeroblob(?)) WHERE id = ?"
        for round in range(1, 61):
            for client in (wal, journal, second):
                client.run(change, round * 37 % 120, round * 53 % 300 + 1)
            node.barrier()
            assert second.one("SELECT sum(n) FROM u") == 3 * round
            assert journal.one("PRAGMA quick_check") == "ok"
    cluster.same(db)


def test_a_partitioned_lock_holder_cannot_commit(cluster, db, begin):
    """Other nodes write meanwhile. The holder's transactions fail, and reach no node."""
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as client:
        for statement in begin:
            client.run(statement)
        client.run("INSERT INTO t VALUES (1)")
        client.run("PRAGMA busy_timeout = 1000")
        cluster.pause(node)
        wait_for(lambda: tries(other, db, "INSERT INTO t VALUES (2)"), 30, "a write elsewhere")
        cluster.resume(node)
        with pytest.raises(SqlError):
            client.run("INSERT INTO t VALUES (100)")
    node.barrier()
    assert node.sql(db, "SELECT sum(x) FROM t") == [[3]]
    node.sql(db, "INSERT INTO t VALUES (4)")
    cluster.same(db)


def tries(node, db, statement):
    try:
        node.sql(db, statement)
        return True
    except SqlError:
        return False


def test_several_programs_can_set_delete_mode_at_their_start(cluster, db):
    """For the second program the pragma does nothing, as on a plain file."""
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as one:
        assert one.one("PRAGMA journal_mode = delete") == "delete"
        with node.client(db) as two:
            assert two.one("PRAGMA journal_mode = delete") == "delete"
            for _ in range(5):
                one.run("INSERT INTO t VALUES (1)")
                other.sql(db, "INSERT INTO t VALUES (1)")
                two.run("INSERT INTO t VALUES (1)")
    cluster.same(db)
    assert other.sql(db, "SELECT sum(x) FROM t") == [[15]]


def test_the_file_alone_is_complete_after_the_last_close(cluster, db, tmp_path):
    started(cluster, db)
    cluster.followers()[0].sql(db, "INSERT INTO t SELECT 1 FROM pragma_function_list LIMIT 50")
    cluster.settle(db)

    def rows(node):
        copy = tmp_path / "copy.db"
        shutil.copyfile(node.db(db), copy)
        with closing(sqlite3.connect(copy)) as connection:
            return connection.execute("SELECT count(*) FROM t").fetchone()[0]

    for node in cluster.nodes:
        assert wait_for(lambda node=node: rows(node) == 51, what="a complete file")


@pytest.mark.parametrize("cache", ["private", "shared"])
def test_threads_change_the_journal_mode(cluster, db, cache):
    """The daemon cannot tell which connection of a process has taken a lock."""
    started(cluster, db)
    node = cluster.followers()[0]
    file = f"file:{node.db(db)}?cache={cache}"
    errors, wrote = [], []

    def work(seed):
        dice = random.Random(seed)
        for _ in range(40):
            connection = sqlite3.connect(file, timeout=5, isolation_level=None, uri=True)
            with closing(connection) as client:
                for _ in range(dice.randrange(1, 6)):
                    mode = f"PRAGMA journal_mode = {dice.choice(['wal', 'delete'])}"
                    statement = dice.choice([mode, "INSERT INTO t VALUES (1)", "SELECT * FROM t"])
                    try:
                        client.execute(statement).fetchall()
                        wrote.extend([1] * statement.startswith("INSERT"))
                    except sqlite3.Error as error:
                        errors.append(str(error))

    with ThreadPoolExecutor() as threads:
        list(threads.map(work, range(3)))
    assert [error for error in set(errors) if " is locked" not in error] == []
    cluster.same(db)
    assert node.sql(db, "SELECT sum(x) FROM t") == [[len(wrote)]]


def test_transactions_larger_than_the_cache_are_replicated(cluster, db, begin):
    """no-lost-ack: SQLite writes their frames without checksums, and the next transaction follows without a lock."""
    started(cluster, db)
    node, other = cluster.followers()
    spills = ["BEGIN", FILL, "UPDATE t SET x = randomblob(3000)", "COMMIT"]
    with node.client(db) as client:
        run_all(client, *begin, "PRAGMA cache_size = 5")
        for statements in [spills, ["INSERT INTO t VALUES (1)"]] * 2:
            run_all(client, *statements)
            other.barrier()
            assert other.sql(db, "SELECT count(*) FROM t") == client.run("SELECT count(*) FROM t")
    cluster.same(db)


def test_a_private_wal_index_reads_frames_without_checksums(cluster, db):
    """SQLite 3.40 leaves such frames after a savepoint, and each version if it is killed in its COMMIT."""
    started(cluster, db)
    node = cluster.followers()[0]
    # An open file keeps the daemon from emptying the WAL.
    with open(node.db(db), "rb"):
        with node.client(db) as killed:
            run_all(killed, "PRAGMA cache_size = 5", "BEGIN", "SAVEPOINT s", FILL)
            killed.run("UPDATE t SET x = randomblob(3000) WHERE rowid > 12")
            run_all(killed, "ROLLBACK TO s", "INSERT INTO t VALUES (1)", "COMMIT")
        write = "INSERT INTO t VALUES (2)"
        assert node.sql(db, *KINDS["own index"], write, "SELECT sum(x) FROM t") == [[3]]
    cluster.same(db)


def test_a_stale_wal_does_not_hide_newer_commits(cluster, db):
    """The database file was changed with a rollback journal. A connection with a private wal-index reads the WAL
    file to its end."""
    started(cluster, db)
    node = cluster.followers()[0]
    tick = "UPDATE t SET x = x + 1"
    with open(node.db(db), "rb"):
        node.sql(db, tick, "PRAGMA journal_mode = delete", tick, "PRAGMA journal_mode = wal")
        assert node.sql(db, *KINDS["own index"], tick, "SELECT x FROM t") == [[3]]
    cluster.same(db)


def test_lock_holders_continue_after_a_failed_commit(cluster, db, tmp_path):
    """The quorum is lost for a moment. Nothing of the failed transaction remains."""
    kinds = {f"{at}-{db}": begin for at, begin in enumerate([*KINDS.values(), WITH_JOURNAL])}
    node = cluster.followers()[0]
    where = ["--dir", cluster.directory, "--node", node.name]

    def set_timeout(kind, time):
        cluster.command("config", "set", f"write.{kind}_timeout", time, *where)

    def writes(client):
        with suppress(SqlError):
            return client.run("REPLACE INTO t(rowid, x) VALUES (1, 2)") == []

    with ExitStack() as stack:
        clients = []
        for name, begin in kinds.items():
            started(cluster, name)
            clients.append(stack.enter_context(node.client(name)))
            run_all(clients[-1], "CREATE TABLE failed(x)", "PRAGMA secure_delete = off")
            # The failed transaction takes free pages, of which no journal has a copy.
            run_all(clients[-1], FILL, "DELETE FROM t WHERE rowid > 1", *begin)
            run_all(clients[-1], "BEGIN IMMEDIATE", "COMMIT")
        set_timeout("unlink", "2s")
        set_timeout("commit", "3s")
        cluster.kill_all_but(node)
        for client in clients:
            client.start(sql="INSERT INTO failed VALUES (randomblob(20000))", args=[])
        for client in clients:
            with pytest.raises(SqlError):
                client.finish()
        cluster.heal()
        set_timeout("commit", "null")
        set_timeout("unlink", "null")
        for client in clients:
            wait_for(lambda client=client: writes(client), 30, "the next transaction")
    for name in kinds:
        cluster.same(name)
        assert node.sql(name, "SELECT x FROM t UNION ALL SELECT x FROM failed") == [[2]]
        # An export compares all pages with their checksums.
        cluster.command("export", name, tmp_path / name, *where)
    assert "not what was written" not in node.log()


def test_a_waiting_program_learns_who_holds_the_database(cluster, db):
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as holder:
        run_all(holder, *WITH_JOURNAL, "INSERT INTO t VALUES (1)")
        pid = holder.process.pid

        def is_told(refused):
            with pytest.raises(SqlError):
                refused.sql(db, "INSERT INTO t VALUES (2)", timeout=0.5)
            shown = cluster.command("status", "--api", refused.api).stdout
            in_status = re.search(rf"{db} is locked by {node.name}: \S+ {pid}, for \d+ s", shown)
            return in_status and re.search(rf"write lock for long.*\b{pid}\b", refused.log())

        for refused in (other, node):
            wait_for(
                lambda refused=refused: is_told(refused), 30, f"the holder's name on {refused}"
            )


@pytest.mark.parametrize(
    "pragmas",
    [
        ["journal_mode = delete", "locking_mode = exclusive"],
        ["locking_mode = exclusive", "shrink_memory", "journal_mode = delete"],
    ],
    ids=["journal-first", "cache-dropped"],
)
def test_leaving_wal_mode_as_the_manual_says_keeps_the_commits_of_others(cluster, db, pragmas):
    """The commits of other nodes survive a switch to a rollback journal. SQLite does not check its cached pages when it
    leaves WAL mode."""
    started(cluster, db)
    node, other = cluster.followers()
    with node.client(db) as client:
        client.run("INSERT INTO t VALUES (10)")
        other.sql(db, "INSERT INTO t VALUES (20)")
        node.barrier()
        run_all(client, *(f"PRAGMA {one}" for one in pragmas), "INSERT INTO t VALUES (40)")
        assert client.one("SELECT sum(x) FROM t WHERE x >= 10") == 70


def test_the_change_counter_of_an_imported_file_does_not_repeat(cluster, db, tmp_path):
    """The connection that left WAL mode remembers the counter, which is ahead of the number of transactions."""
    node, other = cluster.followers()
    tick = "UPDATE t SET x = x + 1;"
    make = "CREATE TABLE t(x); INSERT INTO t VALUES (0);"
    shell(tmp_path / db, make + 3 * tick + "PRAGMA journal_mode = wal")
    cluster.command("import", tmp_path / db, db, "--dir", cluster.directory, "--node", node.name)
    cluster.settle(db)
    with node.client(db) as client, other.client(db) as writer:
        run_all(client, "SELECT x FROM t", "PRAGMA journal_mode = delete")
        # The counter is at 7, after 2 transactions.
        run_all(writer, *[tick] * 5)
        node.barrier()
        assert client.one("SELECT x FROM t") == 8


@pytest.mark.parametrize("begin", [*KINDS.values(), WITH_JOURNAL], ids=[*KINDS, "journal"])
def test_journal_size_limit(cluster, db, begin):
    started(cluster, db)
    node = cluster.followers()[0]
    file = node.db(db) + ("-journal" if begin == WITH_JOURNAL else "-wal")
    with node.client(db) as client:
        run_all(client, *begin, FILL, "UPDATE t SET x = randomblob(3000)")
        assert os.path.getsize(file) > 100_000
        run_all(client, "PRAGMA journal_size_limit = 20000", "PRAGMA wal_checkpoint")
        run_all(client, "INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (2)")
        assert os.path.getsize(file) == 20_000
    cluster.same(db)


def test_temporary_files_work_on_the_mount_and_beside_it(cluster, db):
    """Temporary files are not treated as databases, and leave nothing behind."""
    started(cluster, db)
    node = cluster.followers()[0]
    spills = ["PRAGMA temp.cache_size = 5", "CREATE TEMP TABLE copy AS SELECT * FROM t"]
    node.sql(db, FILL, *spills, "VACUUM")
    on_mount = f"PRAGMA temp_store_directory = '{node.mount}'"
    copied = node.sql(db, on_mount, *spills, "SELECT count(*) FROM copy")
    assert copied == node.sql(db, "SELECT count(*) FROM t")
    assert not list(node.mount.glob("etilqs*"))
    assert not [name for name in node.databases() if name.startswith("etilqs")]
    cluster.same(db)


def test_a_lock_holder_changes_the_journal_mode(cluster, db, begin):
    """The program keeps its lock meanwhile, so SQLite requests no other lock."""
    started(cluster, db)
    node = cluster.followers()[0]
    with node.client(db) as client:
        run_all(client, *begin)
        for mode in ("delete", "wal", "truncate"):
            run_all(client, f"PRAGMA journal_mode = {mode}", "INSERT INTO t VALUES (1)")
            assert client.one("PRAGMA journal_mode") == mode
    cluster.same(db)
    assert node.sql(db, "SELECT sum(x) FROM t") == [[3]]


def test_lock_holders_with_a_journal_continue_after_a_crash(cluster, db):
    """One program has rolled back. The other has switched to WAL mode, but has not opened the WAL yet."""
    node = cluster.followers()[0]
    last = {
        f"1-{db}": ["BEGIN", "DELETE FROM t", "ROLLBACK"],
        f"2-{db}": ["PRAGMA journal_mode = wal"],
    }
    with ExitStack() as stack:
        clients = []
        for name, statements in last.items():
            started(cluster, name)
            clients.append(stack.enter_context(node.client(name)))
            run_all(clients[-1], *WITH_JOURNAL, "INSERT INTO t VALUES (1)", *statements)
        cluster.kill(node)
        cluster.restart(node)
        for client in clients:
            client.run("INSERT INTO t VALUES (2)")
    for name in last:
        cluster.same(name)
        assert cluster.leader().sql(name, "SELECT sum(x) FROM t") == [[3]]
