"""Three versions of SQLite at once, each on all three nodes, on one database.

Applications bring their own SQLite. Each client counts a row into a table and into a counter in one
transaction, looks whether both agree, and checkpoints in every mode; each version has its own way with
the WAL, the wal-index and its checkpoints. This tests one-history and no-lost-ack, and the turns that
checkpoints and writers take for versions with the WAL-reset bug (3.7.0 to 3.51.2).
"""

import subprocess

import pytest
from conftest import die_with_parent, run_in, same_everywhere

from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow

# The number of transactions for each of nine clients.
SHORT, LONG = 60, 300
MODES = ["wal", "delete", "truncate", "persist"]


def number(text):
    return tuple(map(int, text.split(".")))


def test_there_are_three_versions(versions):
    """Debian's, a newer one, and one from before 3.35."""
    old, debian, newest = (number(versions[name].number) for name in ("old", "debian", "newest"))
    assert old < (3, 35) and old < debian < newest


@pytest.mark.parametrize("journal,count", [("wal", SHORT), *(slow(mode, LONG) for mode in MODES)])
def test_all_versions_write_at_once(cluster_for, versions, journal, count):
    together(cluster_for(journal), versions, f"together-{journal}-{count}.db", [journal] * 3, count)


@pytest.mark.parametrize("count", [SHORT, slow(LONG)])
def test_each_node_in_a_mode_of_its_own(cluster_for, versions, count):
    """The programs of a node that left WAL mode see by the change counter what others have changed."""
    together(
        cluster_for("wal"), versions, f"modes-{count}.db", ["wal", "delete", "truncate"], count
    )


def test_each_version_changes_the_mode(cluster_for, sqlite):
    """Newer versions first check whether others have the wal-index open."""
    cluster = cluster_for("wal")
    node, db = cluster.followers()[0], f"changes-{sqlite.name}.db"
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE log(who, k, pad)")
    for journal in ("delete", "wal", "truncate", "persist", "wal"):
        done = run_in("/", sqlite.program("client"), "write", node.db(db), "x", "0", journal)
        assert done.code == 0, done.output
        assert (node.sql(db, "PRAGMA journal_mode") == [["wal"]]) == (journal == "wal")


def together(cluster, versions, db, journals, count):
    """`journals`: the mode for each node."""
    cluster.create(
        db,
        f"PRAGMA journal_mode = {journals[0]}",
        "CREATE TABLE log(who TEXT, k INTEGER, pad BLOB, PRIMARY KEY(who, k))",
        "CREATE TABLE counter(n INTEGER)",
        "INSERT INTO counter VALUES (0)",
        "CREATE TRIGGER t AFTER INSERT ON log BEGIN UPDATE counter SET n = n + 1; END",
    )
    clients = {}
    for node, journal in zip(cluster.nodes, journals, strict=True):
        if journal != journals[0]:
            node.sql(db, f"PRAGMA journal_mode = {journal}")
    try:
        for node, journal in zip(cluster.nodes, journals, strict=True):
            for name, version in versions.items():
                who = f"{node.name}-{name}"
                clients[who] = subprocess.Popen(
                    [version.program("client"), "write", node.db(db), who, str(count), journal],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    text=True,
                    preexec_fn=die_with_parent,
                )
        for who, client in clients.items():
            output, _ = client.communicate(timeout=4 * count * TIMEOUT_FACTOR)
            assert client.returncode == 0, f"{who}: {output}"
    finally:
        for client in clients.values():
            client.kill()
            client.wait(30)
    cluster.settle(db)
    wanted = ["ok", str(count * len(clients))]
    wanted += [
        f"{who} {count} {count * (count + 1) // 2} {sum(50 + k * 37 % 3000 for k in range(1, count + 1))}"
        for who in sorted(clients)
    ]
    for node in cluster.nodes:
        for version in versions.values():
            done = run_in("/", version.program("client"), "check", node.db(db))
            assert done.output.splitlines() == wanted, f"{node} by SQLite {version.number}"
    same_everywhere(cluster, db)
