"""What cannot be replicated is refused, changes nothing, and says why in the log."""

import os

import pytest
from refusals import filled, logged, node, refused, unharmed  # noqa: F401

from harness import SqlError, run, shell


def test_a_database_cannot_be_changed_without_sqlite(cluster, node, filled, tmp_path):
    """dd writes pages without a lock while the database is open. tests/files covers a closed database."""
    other = tmp_path / "other.db"
    shell(other, "CREATE TABLE other(x); INSERT INTO other VALUES (zeroblob(50000))")
    with node.client(filled) as client:
        client.one("SELECT count(*) FROM t")
        refused(node, "dd", f"if={other}", f"of={node.db(filled)}", "conv=notrunc", word=filled)
        refused(node, "truncate", "-s", "4096", node.db(filled), word="truncate")
    refused(node, "ln", node.db(filled), node.db("linked.db"), word="hard links")
    unharmed(cluster, filled)


def test_the_primary_file_cannot_be_written(node):
    assert run("bash", "-c", f"echo n1 > {node.db('.primary')}", check=False).returncode != 0


@pytest.mark.parametrize("size", [512, 4096])
def test_the_kernel_keeps_nothing_of_a_refused_write(cluster, filled, size):
    """The daemon has to invalidate the bytes of a write that it refuses. The kernel copies the bytes into its cache
    before it asks the daemon."""
    node = cluster.leader()
    node.sql(filled, "PRAGMA wal_checkpoint(truncate)")
    before = run("sha256sum", node.db(filled)).stdout
    zeros = ["if=/dev/zero", f"of={node.db(filled)}", f"bs={size}", "count=1", "conv=notrunc"]
    with node.client(filled) as client:
        client.one("SELECT count(*) FROM t")
        assert run("dd", *zeros, check=False).returncode
        assert run("sha256sum", node.db(filled)).stdout == before


def test_the_wal_cannot_be_overwritten(cluster, node, filled):
    with node.client(filled) as client:
        client.run("INSERT INTO t VALUES ('more')")
        refused(
            node,
            "dd",
            "if=/dev/zero",
            f"of={node.db(filled)}-wal",
            "bs=4096",
            "count=1",
            "conv=notrunc",
            word=filled,
        )
        client.run("DELETE FROM t WHERE x = 'more'")
    unharmed(cluster, filled)


@pytest.mark.parametrize("mode", ["memory", "off"])
def test_a_write_without_a_rollback_journal_fails(cluster, node, db, mode):
    """The database is new, because in WAL mode SQLite itself does not accept these modes."""
    with node.client(db) as client:
        client.run(f"PRAGMA journal_mode = {mode}")
        with pytest.raises(SqlError):
            client.run("CREATE TABLE t(x)")
    logged(node, "journal_mode", db)
    for other in cluster.nodes:
        assert db not in other.databases()


def test_unlinking_the_wal_or_shm_loses_nothing(cluster, node, filled):
    """The files stay while a connection is open."""
    with node.client(filled) as client:
        client.run("INSERT INTO t VALUES ('more')")
        run("rm", "-f", f"{node.db(filled)}-shm", check=False)
        run("rm", "-f", f"{node.db(filled)}-wal", check=False)
        client.run("DELETE FROM t WHERE x = 'more'")
        assert client.run("SELECT x FROM t") == [["kept"]]
    unharmed(cluster, filled)


def test_chmod_and_chown_do_no_harm(cluster, node, filled):
    for command in (("chmod", "000"), ("chown", f"{os.getuid()}:{os.getgid()}")):
        run(*command, node.db(filled), check=False)
        unharmed(cluster, filled)
