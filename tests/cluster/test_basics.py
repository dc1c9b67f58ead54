"""What every application does: create, read, write, on any node, with stock SQLite."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import Client, run, shell, wait_for
from harness.fixtures import SCALED_UNLINK_TIMEOUT
from harness.tiers import slow


@pytest.fixture(scope="module")
def settings():
    return SCALED_UNLINK_TIMEOUT


def test_all_nodes_read_what_one_node_writes(cluster, db):
    """one-history: after a barrier, a reader on any node sees the committed rows."""
    cluster.nodes[0].sql(db, "CREATE TABLE t(x)", "INSERT INTO t VALUES ('é'), (NULL), (x'00ff')")
    for node in cluster.nodes:
        node.barrier()
        assert node.sql(db, "SELECT x FROM t ORDER BY rowid") == [["é"], [None], ["00ff"]]


def test_every_node_writes(cluster, db):
    """Any node can write, and always sees its own writes without a barrier."""
    cluster.create(db, "CREATE TABLE t(node)")
    for node in cluster.nodes * 3:
        with node.client(db) as client:
            before = client.one("SELECT count(*) FROM t WHERE node = ?", node.name)
            client.run("INSERT INTO t VALUES (?)", node.name)
            assert client.one("SELECT count(*) FROM t WHERE node = ?", node.name) == before + 1
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[9]]


def test_the_shell_writes_too(cluster, db):
    for node in cluster.nodes:
        shell(node.db(db), "CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES (1);")
    cluster.same(db)
    assert shell(cluster.nodes[0].db(db), "SELECT sum(x) FROM t").stdout == "3\n"


def test_a_new_database_is_switched_to_wal_mode(cluster, db):
    """readers-go-on needs WAL mode, so the daemon switches a database to it when nobody uses it."""
    cluster.create(db, "CREATE TABLE t(x)")
    for node in cluster.nodes:
        assert wait_for(
            lambda node=node: node.sql(db, "PRAGMA journal_mode") == [["wal"]], what="wal"
        )
        node.sql(db, "INSERT INTO t VALUES (1)")
    cluster.same(db)


BEGINNER = """
import sqlite3, sys
who, *paths = sys.argv[1:]
for path in paths:
    connection = sqlite3.connect(path, timeout=20, isolation_level=None)
    (mode,) = connection.execute("PRAGMA journal_mode = wal").fetchone()
    connection.execute("CREATE TABLE IF NOT EXISTS t(who)")
    connection.execute("INSERT INTO t VALUES (?)", (who,))
    if mode != "wal":
        sys.exit(f"{path}: {mode}")
"""


@pytest.mark.parametrize("count", [6, slow(30)])
def test_the_first_statements_on_a_new_database_succeed(cluster, count):
    """The first statement on a new database succeeds within its busy timeout. This is tried with two programs on
    every node at once, and with one program on a follower."""
    alone, together = [
        [f"{kind}{number}-of-{count}.db" for number in range(count)]
        for kind in ("alone", "together")
    ]

    def begin(node, names, who):
        return run(sys.executable, "-c", BEGINNER, who, *map(node.db, names), check=False)

    follower = cluster.followers()[0]
    assert begin(follower, alone, "one").stderr == ""
    everybody = [(node, f"{node}-{opener}") for node in cluster.nodes for opener in "ab"]
    with ThreadPoolExecutor(len(everybody)) as pool:
        answers = list(pool.map(lambda one: begin(one[0], together, one[1]), everybody))
    assert [answer.stderr for answer in answers] == [""] * len(everybody)
    for name in together:
        cluster.settle(name)
        for node in cluster.nodes:
            assert node.sql(name, "SELECT count(DISTINCT who), count(*) FROM t") == [[6, 6]]


def test_each_node_can_switch_to_a_rollback_journal(cluster, db):
    """The journal mode is a setting of each node, and the content stays the same."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    for node in cluster.nodes:
        assert node.sql(db, "PRAGMA journal_mode = delete") == [["delete"]]
        node.sql(db, "INSERT INTO t VALUES (1)")
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "PRAGMA journal_mode") == [["delete"]]


def test_primary_lag_and_pos_files_match_litefs(cluster, db):
    cluster.create(db, "CREATE TABLE t(x)")
    leader = cluster.leader()
    position = cluster.settle(db)
    for node in cluster.nodes:
        primary = run("cat", node.mount / ".primary", check=False)
        if node is leader:
            assert primary.returncode == 1, "the primary has no .primary"
        else:
            assert primary.stdout.strip() == leader.name
        assert re.fullmatch(r"\d+\n", run("cat", node.mount / ".lag").stdout)
        assert run("cat", node.db(f"{db}-pos")).stdout.strip() == position
    assert run("cat", leader.mount / ".lag").stdout == "0\n"


def test_the_checksum_of_a_position_matches_the_pages(cluster, db):
    """one-history: the checksum is recomputed from what a reader sees on each node."""
    cluster.create(db, "CREATE TABLE t(x)", "INSERT INTO t VALUES (hex(randomblob(3000)))")
    for node in cluster.nodes:
        node.sql(
            db, "INSERT INTO t VALUES (hex(randomblob(9000)))", "DELETE FROM t WHERE rowid = 2"
        )
        checksum = int(cluster.settle(db).split("/")[1], 16)
        for reader in cluster.nodes:
            with reader.client(db) as client:
                client.start(checksum=True)
                assert client.finish() == checksum, f"{reader} after a write on {node}"


def test_txids_go_up_by_one(cluster, db):
    """TXIDs never decrease, and each transaction gets one. A ROLLBACK gets none."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    before = int(cluster.settle(db).split("/")[0], 16)
    for node in cluster.nodes:
        node.sql(db, "INSERT INTO t VALUES (1)")
        node.sql(db, "BEGIN", "INSERT INTO t VALUES (2)", "ROLLBACK")
        node.sql(db, "BEGIN IMMEDIATE", "COMMIT")
    assert int(cluster.settle(db).split("/")[0], 16) == before + 3


def test_many_databases(cluster):
    names = [f"many{number}.db" for number in range(12)]
    for number, name in enumerate(names):
        cluster.nodes[number % 3].sql(name, "CREATE TABLE t(x)", f"INSERT INTO t VALUES ({number})")
    for name in names:
        cluster.settle(name)
    for node in cluster.nodes:
        listed = set(run("ls", node.mount).stdout.split())
        assert set(names) <= listed
        for number, name in enumerate(names):
            assert node.sql(name, "SELECT x FROM t") == [[number]]


@pytest.mark.parametrize("size", [512, slow(1024), slow(8192), 65536])
def test_page_sizes(cluster, db, size):
    cluster.create(db, f"PRAGMA page_size = {size}", "CREATE TABLE t(x)", on=cluster.nodes[0])
    for node in cluster.nodes:
        node.sql(
            db, "INSERT INTO t VALUES (zeroblob(100000))", "UPDATE t SET x = randomblob(70000)"
        )
    cluster.same(db)
    assert cluster.nodes[2].sql(db, "PRAGMA page_size") == [[size]]


def large(cluster, db, megabytes, node):
    cluster.create(db, "CREATE TABLE t(x)")
    series = (
        f"WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {megabytes})"
    )
    node.sql(db, f"{series} INSERT INTO t SELECT randomblob(1000000) FROM s", deadline=300)
    cluster.settle(db, 60)
    for other in cluster.nodes:
        rows = other.sql(db, "SELECT count(*), sum(length(x)) FROM t", deadline=60)
        assert rows == [[megabytes, megabytes * 1_000_000]]
    cluster.nodes[0].sql(db, "DELETE FROM t", deadline=60)


@pytest.mark.parametrize("megabytes", [12, slow(60)])
def test_a_large_transaction(cluster, db, megabytes):
    """Such a transaction is transferred outside the Raft log."""
    large(cluster, db, megabytes, cluster.followers()[0])


@pytest.mark.slow
def test_a_very_large_transaction(cluster, db):
    large(cluster, db, 500, cluster.leader())


@pytest.mark.slow
def test_the_memory_of_a_large_database(make_cluster, measured):
    """Transactions of 500 MB into a database of 2 GB need 200 MB of memory, plus 8 bytes for each page."""
    cluster, db = make_cluster(), "large.db"
    node = cluster.leader()
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    for _ in range(4):
        fill = "INSERT INTO t SELECT randomblob(500000) FROM generate_series"
        rows = "WITH RECURSIVE generate_series(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM generate_series LIMIT 1000)"
        node.sql(db, f"{rows} {fill}", timeout=60, deadline=300)
    cluster.settle(db, 300)
    pages = node.databases()[db]["pages"]
    assert pages * 4096 > 2e9
    for each in cluster.nodes:
        measured(f"{each}: {each.most_resident() / 1e6:.0f} MB for {pages * 4096 / 1e9:.1f} GB")
        assert each.most_resident() < 200e6 + 8 * pages


def test_vacuum(cluster, db):
    """The database shrinks on all nodes; pages above the commit size are dropped."""
    cluster.create(db, "CREATE TABLE t(x)")
    for node in (cluster.leader(), cluster.followers()[0]):
        node.sql(db, "INSERT INTO t SELECT randomblob(100000) FROM pragma_function_list LIMIT 30")
        node.sql(db, "DELETE FROM t WHERE rowid % 3")
        before = node.sql(db, "PRAGMA page_count")[0][0]
        node.sql(db, "VACUUM")
        assert node.sql(db, "PRAGMA page_count")[0][0] < before
        cluster.same(db)


def test_vacuum_into_and_backup_out(cluster, db, tmp_path):
    cluster.create(
        db, "CREATE TABLE t(x)", "INSERT INTO t SELECT randomblob(5000) FROM pragma_function_list"
    )
    for node in cluster.nodes:
        rows = node.sql(db, "SELECT count(*) FROM t")
        copy, backup = tmp_path / f"{node}-copy", tmp_path / f"{node}-backup"
        node.sql(db, f"VACUUM INTO '{copy}'")
        shell(node.db(db), f".backup {backup}")
        for path in (copy, backup):
            with Client(path) as client:
                assert client.run("PRAGMA integrity_check") == [["ok"]]
                assert client.run("SELECT count(*) FROM t") == rows


def test_vacuum_into_the_mount(cluster, db, tmp_path):
    """A whole database comes in as one transaction."""
    with Client(tmp_path / "plain.db") as client:
        client.run("CREATE TABLE t(x)")
        client.run("INSERT INTO t SELECT randomblob(5000) FROM pragma_function_list LIMIT 50")
        client.run(f"VACUUM INTO '{cluster.followers()[0].db(db)}'")
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT count(*) FROM t") == [[50]]


def test_sqlite_restore_replaces_a_database_on_all_nodes(cluster, db, tmp_path):
    """`.restore` replaces the content in one transaction."""
    cluster.create(db, "CREATE TABLE t(x)", "INSERT INTO t VALUES ('old')")
    plain = tmp_path / "plain.db"
    shell(plain, "CREATE TABLE t(x); INSERT INTO t VALUES ('new'), (zeroblob(100000));")
    shell(cluster.nodes[1].db(db), f".restore {plain}")
    cluster.same(db)
    assert cluster.nodes[2].sql(db, "SELECT x FROM t WHERE rowid = 1") == [["new"]]


def test_savepoints_and_spills(cluster, db):
    """invisible-until-committed: with a cache of five pages, SQLite writes frames long before COMMIT, rolls some of
    them back, and rewrites their headers."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    fill = "INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 60"
    for count, node in enumerate((cluster.leader(), cluster.followers()[0]), 1):
        with node.client(db) as client:
            client.run("PRAGMA cache_size = 5")
            client.run("BEGIN IMMEDIATE")
            client.run(fill)
            client.run("SAVEPOINT a")
            client.run(fill)
            client.run("UPDATE t SET x = zeroblob(2000)")
            client.run("ROLLBACK TO a")
            client.run("INSERT INTO t VALUES ('end')")
            for other in cluster.nodes:
                assert other.sql(db, "SELECT count(*) FROM t") == [[61 * (count - 1)]]
            client.run("COMMIT")
            client.run("BEGIN IMMEDIATE")
            client.run(fill)
            client.run("ROLLBACK")
            assert client.run("PRAGMA integrity_check") == [["ok"]]
        cluster.same(db)
        assert (
            cluster.nodes[0].sql(db, "SELECT count(*), count(DISTINCT x) FROM t")[0][0]
            == 61 * count
        )


def test_a_deleted_database_is_gone_and_its_name_free(cluster, db):
    """A deletion ends the incarnation, and the next one inherits nothing from it."""
    cluster.create(db, "CREATE TABLE old(x)")
    run("rm", cluster.nodes[1].db(db))
    for node in cluster.nodes:
        wait_for(lambda node=node: db not in node.databases(), what=f"the deletion on {node}")
        gone = lambda node=node: run("ls", node.db(db), check=False).returncode != 0  # noqa: E731
        wait_for(gone, 2, f"{node}'s kernel to forget it")
    cluster.nodes[2].sql(db, "CREATE TABLE new(x)")
    cluster.same(db)
    assert cluster.nodes[0].sql(db, "SELECT name FROM sqlite_schema") == [["new"]]


def test_a_checkpoint_by_the_application(cluster, db):
    """SQLite's own checkpoints write to the database file and are no transaction."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    for node in cluster.nodes:
        node.sql(db, "INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 100")
        position = cluster.settle(db)
        for kind in ("passive", "full", "restart", "truncate"):
            node.sql(db, f"PRAGMA wal_checkpoint({kind})")
        assert cluster.settle(db) == position
    cluster.same(db)


def test_attached_databases(cluster, db):
    """In WAL mode, a transaction is atomic for each database, as SQLite documents."""
    other = f"other-{db}"
    for name in (db, other):
        cluster.create(name, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    for node in cluster.nodes:
        node.sql(
            db, f"ATTACH '{node.db(other)}' AS b", "BEGIN",
            "INSERT INTO main.t VALUES (1)", "INSERT INTO b.t VALUES (1)", "COMMIT",
        )  # fmt: skip
    for name in (db, other):
        cluster.same(name)
        assert cluster.nodes[0].sql(name, "SELECT count(*) FROM t") == [[3]]


def test_a_name_is_free_as_soon_as_it_is_deleted(cluster):
    """A program can recreate a deleted database at once, even without a busy timeout."""
    node = cluster.followers()[0]
    path = node.mount / "again.db"
    # Without a busy timeout, the one request for a lock must be granted within this time. On a busy machine the round
    # trip to the leader can take longer than the default.
    with node.changed(write={"lock_wait": "1s"}):
        for _ in range(30):
            node.sql(path.name, "CREATE TABLE t(a)", "INSERT INTO t VALUES (1)", timeout=0)
            path.unlink()
