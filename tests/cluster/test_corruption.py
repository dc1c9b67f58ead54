"""Corrupt pages on a disk are found, reported, and repaired from the other nodes."""

import json

import pytest

from harness import SqlError, run, wait_for


@pytest.fixture(scope="module")
def settings():
    return {"scrub_interval: 24h": "scrub_interval: 1s"}


def flip(node, name, page, page_size=4096):
    """Corrupts the database's file directly on the disk, as a bad sector does."""
    directories = (node.data / "dbs").iterdir()
    (directory,) = [path for path in directories if name.encode() in (path / "record").read_bytes()]
    file = directory / "database"
    with open(file, "r+b", buffering=0) as rotten:
        rotten.seek((page - 1) * page_size + 100)
        byte = rotten.read(1)
        rotten.seek(-1, 1)
        rotten.write(bytes([byte[0] ^ 0x40]))


def test_a_corrupt_page_is_reported_and_repaired(cluster, db):
    """No restart is needed, and readers and writers keep working."""
    leader = cluster.leader()
    victim = cluster.followers()[0]
    leader.sql(
        db,
        "CREATE TABLE t(x)",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i<400) "
        "INSERT INTO t SELECT randomblob(1000) FROM n",
    )
    cluster.settle(db)
    # The pages have to be in the database's file, because SQLite checks the WAL itself.
    wait_for(lambda: checkpointed(victim, db), 20, "a checkpoint")
    before = leader.content(db)
    flip(victim, db, 20)
    wait_for(lambda: "a damaged page was repaired" in victim.log(), 30, "a page mended")
    victim.wait_for_log("pages=[20]")
    assert victim.content(db) == before
    sound = json.loads(cluster.command("check", db, "--dir", cluster.directory, "--json").stdout)
    assert {copy["state"] for copy in sound[0]["copies"].values()} == {"sound"}
    metrics = victim.ask("/metrics")[1]
    assert "rotten_pages_total 1" in metrics and "mended_pages_total 1" in metrics
    victim.sql(db, "INSERT INTO t VALUES ('after')")
    leader.barrier()
    assert leader.sql(db, "SELECT count(*) FROM t") == [[401]]


FILL = (
    "CREATE TABLE t(x)",
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i<400) "
    "INSERT INTO t SELECT randomblob(1000) FROM n",
)


@pytest.fixture(scope="module")
def unread(make_cluster):
    """The settings disable the scrub, and allow any journal mode."""
    changes = {"scrub_interval: 24h": "scrub_interval: 0s", "journal: wal": "journal: any"}
    return make_cluster(settings=changes)


@pytest.mark.parametrize("journal", ["wal", "delete"])
def test_a_reader_never_sees_a_corrupt_page(unread, journal):
    """No scrub runs. The read itself detects the corruption, and waits for the repair."""
    db = f"{journal}.db"
    leader, victim = unread.leader(), unread.followers()[0]
    leader.sql(db, f"PRAGMA journal_mode = {journal}", *FILL)
    # `check` calls a database missing on a node that has not applied its creation yet.
    unread.settle(db)
    if journal == "wal":
        wait_for(lambda: checkpointed(victim, db), 20, "a checkpoint")
    before = leader.content(db)
    flip(victim, db, 20)
    forget(victim, db)
    assert victim.content(db) == before
    log = victim.log()
    assert "a page that is read is not what was written" in log and "pgno=20" in log
    wait_for(lambda: "a damaged page was repaired" in victim.log(), 10, "a page mended")
    sound = json.loads(unread.command("check", db, "--dir", unread.directory, "--json").stdout)
    assert {copy["state"] for copy in sound[0]["copies"].values()} == {"sound"}


def test_a_write_does_not_spread_a_corrupt_page(unread):
    """one-history: a writer that changes another row of that page reads the page first, and so gets the repaired
    one."""
    db, others = "written.db", "SELECT hex(x) FROM t WHERE rowid % 3 <> 0"
    leader, victim = unread.leader(), unread.followers()[0]
    leader.sql(db, *FILL)
    victim.barrier()
    wait_for(lambda: checkpointed(victim, db), 20, "a checkpoint")
    before = leader.sql(db, others)
    flip(victim, db, 20)
    forget(victim, db)
    # These rows cover all pages.
    victim.sql(db, "UPDATE t SET x = zeroblob(1000) WHERE rowid % 3 = 0")
    leader.barrier()
    assert leader.sql(db, others) == before
    assert victim.sql(db, others) == before
    assert victim.content(db) == leader.content(db)


def test_a_corrupt_page_that_cannot_be_repaired_fails_the_read(make_cluster):
    """bounded-answer: wrong bytes are worse than none."""
    db = "alone.db"
    (node,) = make_cluster(nodes=1).nodes
    node.sql(db, *FILL)
    wait_for(lambda: checkpointed(node, db), 20, "a checkpoint")
    flip(node, db, 20)
    forget(node, db)
    # SQLite reports EIO from a file system as SQLITE_IOERR_CORRUPTFS.
    with pytest.raises(SqlError, match="malformed|I/O error"):
        node.sql(db, "SELECT sum(length(x)) FROM t WHERE hex(x) != ''")
    node.wait_for_log("there is no other node")


def forget(node, name):
    """Drops the file from the kernel's cache, which still has the intact pages."""
    run("dd", f"if={node.db(name)}", "iflag=nocache", "count=0")


def checkpointed(node, name):
    with node.client(name) as client:
        busy, log, done = client.run("PRAGMA wal_checkpoint(PASSIVE)")[0]
    return busy == 0 and log == done
