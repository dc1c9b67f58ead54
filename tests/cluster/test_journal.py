"""Rollback journals, allowed by `journal: any`: DELETE, TRUNCATE and PERSIST."""

import sqlite3
import sys
from contextlib import closing, suppress

import pytest

from harness import LOG_SCHEMA, SqlError, run, shell, wait_for
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow

MODES = ["delete", "truncate", "persist"]
FILL = "INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 60"


@pytest.fixture(scope="module")
def settings():
    return {"journal: wal": "journal: any"}


@pytest.fixture(params=MODES)
def mode(request):
    return request.param


def client_on(node, db, mode):
    """Every journal mode except WAL has to be set on each connection."""
    client = node.client(db)
    assert client.one(f"PRAGMA journal_mode = {mode}") == mode
    return client


def test_every_node_writes(cluster, db, mode):
    """one-history: the commit point is the end of the journal."""
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)")
    for node in cluster.nodes * 2:
        with client_on(node, db, mode) as client:
            client.run("INSERT INTO t VALUES (?)", node.name)
            client.run("UPDATE t SET x = x || '.'")
        cluster.settle(db)
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[6]]
    assert cluster.nodes[2].sql(db, "PRAGMA journal_mode") != [["wal"]]


def test_rollback_changes_nothing(cluster, db, mode):
    """Spilled pages reach no one, and a journal finalised after a ROLLBACK is no transaction."""
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)", FILL)
    for node in (cluster.leader(), cluster.followers()[0]):
        position = cluster.settle(db)
        with client_on(node, db, mode) as client:
            client.run("PRAGMA cache_size = 5")
            client.run("BEGIN IMMEDIATE")
            client.run("UPDATE t SET x = randomblob(3000)")
            client.run(FILL)
            client.run("ROLLBACK")
            assert client.one("SELECT count(*) FROM t") == 60
        assert cluster.settle(db) == position
        cluster.same(db)


def test_savepoints_and_spills(cluster, db, mode):
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)")
    for count, node in enumerate((cluster.leader(), cluster.followers()[0]), 1):
        with client_on(node, db, mode) as client:
            client.run("PRAGMA cache_size = 5")
            client.run("BEGIN IMMEDIATE")
            client.run(FILL)
            client.run("SAVEPOINT a")
            client.run(FILL)
            client.run("UPDATE t SET x = zeroblob(2000)")
            client.run("ROLLBACK TO a")
            client.run("COMMIT")
        cluster.same(db)
        assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[60 * count]]


def test_vacuum(cluster, db, mode):
    """VACUUM truncates the database after the commit point."""
    cluster.create(
        db,
        f"PRAGMA journal_mode = {mode}",
        "CREATE TABLE t(x)",
        FILL,
        "DELETE FROM t WHERE rowid % 3",
    )
    node = cluster.followers()[0]
    before = node.sql(db, "PRAGMA page_count")[0][0]
    with client_on(node, db, mode) as client:
        client.run("VACUUM")
    cluster.same(db)
    assert cluster.leader().sql(db, "PRAGMA page_count")[0][0] < before


def test_hot_journal(cluster, db, mode):
    """An application spills pages and is killed, another node commits, and then a reader finds the hot journal. No
    uncommitted byte may be visible, and no committed byte may be lost."""
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)", FILL)
    for node, other in (cluster.followers(), [cluster.leader(), cluster.followers()[0]]):
        rows = node.sql(db, "SELECT count(*) FROM t")[0][0]
        client = client_on(node, db, mode)
        client.run("PRAGMA cache_size = 5")
        client.run("BEGIN IMMEDIATE")
        client.run("UPDATE t SET x = 'torn'")
        client.run(FILL)
        client.kill()
        other.sql(db, "INSERT INTO t VALUES ('after')")
        cluster.settle(db)
        for reader in cluster.nodes:
            with reader.client(db) as client:
                assert client.one("SELECT count(*) FROM t WHERE x = 'torn'") == 0
                assert client.one("SELECT count(*) FROM t") == rows + 1
        cluster.same(db)


ABANDON_AND_REMOVE = """
import os, pathlib, sqlite3, sys
path, mode = sys.argv[1:]
journal = pathlib.Path(path + "-journal")
for _ in range(30):
    if os.fork() == 0:
        writer = sqlite3.connect(path, timeout=30)
        writer.executescript(f"PRAGMA journal_mode = {mode}; PRAGMA cache_size = 5; BEGIN; UPDATE t SET x = zeroblob(3000)")
        assert journal.read_bytes()[0] != 0, "the journal is not hot"
        # This close ends the locks of the process, as its death would.
        os.close(os.open(path, os.O_RDONLY))
        journal.unlink(missing_ok=True)
        os._exit(0)
    assert os.wait()[1] == 0
"""


def test_the_journal_of_a_writer_that_has_gone_can_be_removed_at_once(cluster, db, mode):
    """The program races with the daemon, which removes that journal too."""
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)", FILL)
    node = cluster.leader()
    run(sys.executable, "-c", ABANDON_AND_REMOVE, node.db(db), mode)
    assert node.sql(db, "SELECT count(*) FROM t WHERE x != zeroblob(3000)") == [[60]]
    cluster.same(db)


def test_an_open_reader_sees_the_change(cluster, db, mode):
    """Pages that were changed in place leave the kernel's and SQLite's caches."""
    cluster.create(
        db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)", "INSERT INTO t VALUES (0)"
    )
    writer, reader = cluster.leader(), cluster.followers()[0]
    with reader.client(db) as client, client_on(writer, db, mode) as source:
        for value in range(20):
            source.run("UPDATE t SET x = ?", value)
            reader.barrier()
            assert client.one("SELECT x FROM t") == value


def test_a_remote_reader_sees_each_commit_of_an_exclusive_writer(cluster, db, mode):
    """SQLite increments the change counter only once while it holds its lock. A reader with cached pages on another
    node must still see each transaction."""
    cluster.create(
        db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)", "INSERT INTO t VALUES (0)"
    )
    writer, reader = cluster.leader(), cluster.followers()[0]
    with reader.client(db) as client, client_on(writer, db, mode) as alone:
        alone.run("PRAGMA locking_mode = exclusive")
        for value in range(1, 20):
            alone.run("UPDATE t SET x = ?", value)
            reader.barrier()
            assert client.one("SELECT x FROM t") == value
    cluster.same(db)


def test_from_journal_to_wal_and_back(cluster, db):
    """All nodes switch to WAL mode together, but each one leaves it separately."""
    cluster.create(db, "PRAGMA journal_mode = delete", "CREATE TABLE t(x)")
    with cluster.nodes[1].client(db) as client:
        assert client.one("PRAGMA journal_mode = wal") == "wal"
        client.run("INSERT INTO t VALUES (1)")
    cluster.same(db)
    with cluster.nodes[2].client(db) as client:
        assert client.one("PRAGMA journal_mode = delete") == "delete"
        client.run("INSERT INTO t VALUES (2)")
    assert cluster.nodes[1].sql(db, "PRAGMA journal_mode") == [["wal"]]
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[2]]


@pytest.mark.parametrize("mode", ["truncate", "persist"])
@pytest.mark.parametrize("then", ["PRAGMA journal_mode = persist", "UPDATE t SET x = 1", "VACUUM"])
def test_a_connection_that_finds_a_wal_as_it_changes_modes_loses_nothing(cluster, db, mode, then):
    """To delete its journal, SQLite takes RESERVED, and keeps it if it finds a WAL (`sqlite3PagerSetJournalMode`)."""
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)")
    node, other = cluster.nodes[:2]
    with client_on(node, db, mode) as client, client_on(other, db, "wal") as writer:
        writer.run(FILL)
        cluster.settle(db)
        assert client.one("PRAGMA journal_mode = delete") == "wal"
        for _ in range(2):
            with suppress(SqlError):
                client.run(then)
        assert client.one("SELECT count(*) FROM t") == 60
    cluster.settle(db)
    for node in cluster.nodes:
        assert node.sql(db, "PRAGMA integrity_check") == [["ok"]]
        assert node.sql(db, "SELECT count(*) FROM t") == [[60]]


def test_a_restored_copy_has_the_journal_mode_of_a_new_database(cluster, db, tmp_path):
    """The database is copied out of the mount, and restored under a new name."""
    node = cluster.followers()[0]
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", FILL)
    copy, new = tmp_path / "copy.db", f"new-{db}"
    shell(node.db(db), f"VACUUM INTO '{copy}'")
    shell(node.db(new), f".restore {copy}")
    cluster.same(new)
    for reader in cluster.nodes:
        assert reader.sql(new, "PRAGMA journal_mode") == [["delete"]]
        assert reader.sql(new, "SELECT count(*) FROM t") == [[60]]
    cluster.nodes[2].sql(new, "INSERT INTO t VALUES (1)")
    cluster.same(new)


def test_two_databases_in_one_transaction_are_refused(cluster, db):
    """The removal of a super-journal would commit without the cluster. So the transaction is refused, and neither
    database changes."""
    other = f"other-{db}"
    for name in (db, other):
        cluster.create(name, "PRAGMA journal_mode = delete", "CREATE TABLE t(x)")
    for node in (cluster.leader(), cluster.followers()[0]):
        done = shell(
            node.db(db),
            f"ATTACH '{node.db(other)}' AS b; BEGIN; INSERT INTO main.t VALUES (1);"
            "INSERT INTO b.t VALUES (1); COMMIT;",
            check=False,
        )
        assert done.returncode != 0
        node.wait_for_log("super-journal")
        for name in (db, other):
            cluster.same(name)
            assert cluster.nodes[0].sql(name, "SELECT count(*) FROM t") == [[0]]
            node.sql(name, "INSERT INTO t VALUES (1)", "DELETE FROM t")


def test_a_super_journal_outside_the_mount_is_refused(cluster, db, tmp_path):
    """The main database is outside the mount, and ours is attached. The removal of the super-journal would commit
    without the cluster, so the statement fails."""
    cluster.create(db, "PRAGMA journal_mode = delete", "CREATE TABLE t(x)")
    plain = tmp_path / "plain.db"
    shell(plain, "CREATE TABLE t(x)")
    node = cluster.followers()[0]
    done = shell(
        plain,
        f"ATTACH '{node.db(db)}' AS b; BEGIN; INSERT INTO main.t VALUES (1);"
        "INSERT INTO b.t VALUES (1); COMMIT;",
        check=False,
    )
    assert done.returncode != 0
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[0]]
    assert shell(plain, "SELECT count(*) FROM t").stdout == "0\n"


@pytest.mark.parametrize("unsafe", ["memory", "off"])
def test_journal_modes_memory_and_off_cannot_write(cluster, db, unsafe):
    """These modes have no commit point, so every node refuses the write, and nothing changes."""
    cluster.create(db, "PRAGMA journal_mode = delete", "CREATE TABLE t(x)")
    for node in (cluster.leader(), cluster.followers()[0]):
        with node.client(db) as client:
            client.run(f"PRAGMA journal_mode = {unsafe}")
            with pytest.raises(SqlError):
                client.run("INSERT INTO t VALUES (1)")
        node.wait_for_log("refused")
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[0]]


@pytest.mark.parametrize("way", ["VACUUM", "backup"])
def test_the_page_size_changes_with_open_connections(cluster, db, way, tmp_path):
    """The other nodes have open connections in WAL mode."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", FILL)
    node, other = cluster.followers()
    rows, busy = 60, 5 * TIMEOUT_FACTOR
    with other.client(db) as reader, cluster.leader().client(db) as writer:
        for size in (8192, 512, 65536):
            node.barrier()
            assert reader.one("SELECT count(*) FROM t") == rows
            assert node.sql(db, "PRAGMA journal_mode = delete") == [["delete"]]
            with closing(
                sqlite3.connect(node.db(db), timeout=busy, isolation_level=None)
            ) as client:
                if way == "VACUUM":
                    client.execute(f"PRAGMA page_size = {size}")
                    client.execute("VACUUM")
                else:
                    copy = tmp_path / f"{size}.db"
                    with closing(
                        sqlite3.connect(copy, timeout=busy, isolation_level=None)
                    ) as source:
                        source.execute(f"PRAGMA page_size = {size}")
                        source.execute(f"ATTACH '{node.db(db)}' AS old")
                        source.execute("CREATE TABLE t AS SELECT * FROM old.t")
                        source.execute("DETACH old")
                        source.backup(client)
            writer.run("INSERT INTO t VALUES (1)")
            rows += 1
            other.barrier()
            assert reader.one("SELECT count(*) FROM t") == rows
            assert reader.one("PRAGMA page_size") == size
            assert reader.one("PRAGMA integrity_check") == "ok"
    cluster.same(db)
    for each in cluster.nodes:
        cluster.kill(each)
        cluster.restart(each)
    assert [each.sql(db, "SELECT count(*) FROM t") for each in cluster.nodes] == [[[rows]]] * 3
    cluster.same(db)


def test_a_journal_commit_without_a_quorum_times_out_early(cluster, db):
    """A pending unlink blocks every open in the directory. So if the operator has set a commit_timeout, it is
    answered after the shorter unlink_timeout, with an unknown outcome."""
    cluster.create("other.db", "CREATE TABLE t(x)")
    cluster.create(db, "PRAGMA journal_mode = delete", "CREATE TABLE t(x)")
    leader, others = cluster.leader(), cluster.followers()
    timeouts = {"commit_timeout": "5m", "unlink_timeout": "2s"}
    with client_on(leader, db, "delete") as client, leader.changed(write=timeouts):
        client.run("BEGIN IMMEDIATE")
        client.run("INSERT INTO t VALUES (1)")
        for node in others:
            cluster.kill(node)
        with pytest.raises(SqlError):
            client.run("COMMIT")
        # invisible-until-committed: not even the writer can read a transaction whose outcome is unknown.
        assert leader.sql(db, "SELECT count(*) FROM t", timeout=3) == [[0]]
        assert client.run("SELECT count(*) FROM t") == [[0]]
        assert leader.sql("other.db", "SELECT count(*) FROM t") == [[0]]
    cluster.heal()
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t")[0][0] in (0, 1)
    cluster.nodes[1].sql(db, "INSERT INTO t VALUES (2)")
    cluster.same(db)


def test_a_connection_switches_to_wal_while_it_keeps_its_lock(cluster, db):
    """The daemon has the wal-index before SQLite opens it, which would truncate it otherwise."""
    cluster.create(db, "CREATE TABLE t(x)")
    modes = ["locking_mode = exclusive", "journal_mode = wal", "locking_mode = normal"]
    cluster.followers()[0].sql(db, *[f"PRAGMA {mode}" for mode in modes], FILL, FILL)
    cluster.same(db)
    assert cluster.leader().sql(db, "SELECT count(*) FROM t") == [[120]]


@pytest.mark.parametrize("crashes", [3, slow(15)])
def test_a_commit_has_its_true_outcome_after_a_crash(cluster, db, crashes):
    """The kernel resends the request that ends the journal to the next daemon, which finds the outcome in the log."""
    cluster.create(db, *LOG_SCHEMA)
    node = cluster.followers()[0]
    with cluster.writing(db, node) as (writer,):
        for _ in range(crashes):
            cluster.kill(node)
            cluster.restart(node)
            rows = len(writer.acknowledged())
            wait_for(lambda rows=rows: len(writer.acknowledged()) > rows, 30, "one more row")
    assert cluster.check_log(db, [writer]) == len(writer.acknowledged()), writer.failures()
