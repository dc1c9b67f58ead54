"""A node whose files do not match the log sets them aside, and fetches the database from the other nodes. No program
sees an empty database meanwhile."""

import shutil
import signal

import pytest

from harness import LOG_SCHEMA, run, shell, wait_for
from harness.exit_codes import SOFTWARE
from harness.fixtures import SCALED_UNLINK_TIMEOUT
from harness.tiers import slow

FILL = "INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 60"


@pytest.fixture(scope="module")
def settings():
    """The log is purged early, so that it cannot restore what is lost."""
    return SCALED_UNLINK_TIMEOUT | {"log_purge_bytes: 64MiB": "log_purge_bytes: 2MiB"}


def slot(node, name):
    """Returns the directory of a database's files on a stopped node."""
    for directory in (node.data / "dbs").iterdir():
        if bytes([len(name)]) + name.encode() in (directory / "record").read_bytes():
            return directory
    raise AssertionError(f"{node} has no files of {name}")


AT, BYTES = 50_000, 64


def rotten(path):
    return path.read_bytes()[AT : AT + BYTES]


def flip(path, at=AT):
    """Corrupts some bytes in the middle of the file, and keeps its size."""
    with open(path, "r+b") as file:
        file.seek(at)
        old = file.read(BYTES)
        file.seek(at)
        file.write(bytes(byte ^ 0x5A for byte in old))


def asides(node, name):
    """nothing-discarded: returns the copies of a database that were set aside."""
    return sorted((node.data / "aside").glob(f"{name}-*"))


def refuses(node, name):
    done = shell(node.db(name), "SELECT count(*) FROM t", check=False)
    return done.returncode != 0 and "unable to open" in done.stderr


@pytest.mark.parametrize("how", [slow(signal.SIGTERM), signal.SIGKILL], ids=["stopped", "killed"])
def test_damaged_databases_are_fetched_while_the_cluster_writes(cluster, db, how):
    """converges: two databases are damaged at once, and one of them is written all the time."""
    quiet = f"quiet-{db}"
    cluster.create(quiet, "CREATE TABLE t(x)", FILL)
    cluster.create(db, *LOG_SCHEMA, "CREATE TABLE t(x)", FILL)
    node = cluster.followers()[0]
    others = [other for other in cluster.nodes if other is not node]
    # A clean stop brings everything into the database files.
    cluster.kill(node, signal.SIGTERM)
    cluster.restart(node)
    cluster.kill(node, how)
    damaged = {}
    for name in (quiet, db):
        path = slot(node, name) / "database"
        flip(path)
        damaged[name] = rotten(path)
    with cluster.writing(db, *others) as writers:
        cluster.restart(node)
        for name in (quiet, db):
            (aside,) = asides(node, name)
            assert rotten(aside / "database") == damaged[name]
            node.wait_for_log(f"{aside}")
        node.sql(db, "INSERT INTO t VALUES ('after')")
    cluster.check_log(db, writers)
    cluster.same(quiet)
    cluster.kill(node)
    cluster.restart(node)
    cluster.same(quiet)
    cluster.same(db)
    assert len(asides(node, db)) == 1, "the database that was fetched is sound after a restart"


def test_a_damaged_database_stays_closed_until_it_is_fetched(cluster, db):
    """Without the other nodes, a node refuses to open its damaged database, and serves the rest."""
    sound = f"sound-{db}"
    for name in (db, sound):
        cluster.create(name, "CREATE TABLE t(x)", FILL)
    node = cluster.leader()
    cluster.kill(node, signal.SIGTERM)
    path = slot(node, db) / "database"
    flip(path)
    expected = path.stat().st_size
    for other in cluster.running():
        cluster.pause(other)
    restart = cluster.restarting(node)
    try:
        wait_for(lambda: node.ask("/health")[0] != 0, 30, "the node's start")
        assert refuses(node, db)
        assert int(run("stat", "-c", "%s", node.db(db)).stdout) == expected
        for command in (["cat", node.db(db)], ["truncate", "-s", "0", node.db(db)]):
            assert run(*command, check=False).returncode != 0
        assert not node.is_ready()
        assert db in str(node.ask("/readiness")[1])
        assert node.sql(sound, "SELECT count(*) FROM t") == [[60]]
        assert refuses(node, db)
    finally:
        for other in cluster.nodes:
            cluster.resume(other)
        restart.wait(60)
    node.killed = False
    wait_for(node.is_ready, 30, "the node whole again")
    node.pid = next(told["pid"] for told in cluster.told() if told["name"] == node.name)
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[60]]
    assert len(asides(node, db)) == 1


@pytest.mark.parametrize("damage", ["record", "folder", "header"])
def test_a_database_is_fetched_when_the_log_was_purged(cluster, db, damage):
    """The log was purged after the database was created, so a replay cannot restore it."""
    cluster.create(db, "CREATE TABLE t(x)", FILL)
    node = cluster.followers()[0]
    for _ in range(12):
        cluster.leader().sql("filler.db", "CREATE TABLE IF NOT EXISTS t(x)", FILL)
    wait_for(lambda: (node.data / "raft" / "state").exists(), 30, "a compaction")
    cluster.kill(node)
    files = slot(node, db)
    match damage:
        case "record":
            flip(files / "record", 0)
        case "folder":
            shutil.rmtree(files)
        case "header":
            (files / "database").write_bytes(b"")
    cluster.restart(node)
    # This also works if nothing was committed after the purge.
    node.barrier()
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[60]]
    node.sql(db, "INSERT INTO t VALUES (1)")
    cluster.same(db)


def test_a_database_that_came_by_a_snapshot_is_fetched_again(cluster, db):
    """Nobody has written to the database since the snapshot. The other nodes know it as of its last transaction, and
    this node as of the snapshot, which is later."""
    node = cluster.followers()[0]
    cluster.kill(node)
    cluster.create(db, "CREATE TABLE t(x)", FILL)
    leader = cluster.leader()
    # The leader keeps up to eight times as much log for an absent node.
    leader.sql("filler.db", "CREATE TABLE IF NOT EXISTS t(x)", *[FILL] * 300)
    cluster.restart(node)
    cluster.same(db)
    assert any("sending a snapshot" in other.log() for other in cluster.nodes)
    cluster.kill(node)
    flip(slot(node, db) / "database")
    cluster.restart(node)
    cluster.same(db)
    assert len(asides(node, db)) == 1


def test_a_single_node_serves_its_undamaged_databases(make_cluster):
    """No node has the lost database, so it stays closed until it is removed. It can then be created again."""
    alone = make_cluster(nodes=1)
    (node,) = alone.nodes
    for name in ("rotten.db", "sound.db"):
        node.sql(name, "CREATE TABLE t(x)", FILL)
    alone.kill(node, signal.SIGTERM)
    flip(slot(node, "rotten.db") / "database")
    restart = alone.restarting(node)
    wait_for(lambda: node.ask("/health")[0] == 200, 30, "the node's start")
    assert refuses(node, "rotten.db")
    wait_for(lambda: try_write(node, "sound.db"), 20, "a write to the other database")
    node.wait_for_log("no other node to fetch it from")
    wait_for(lambda: run("rm", node.db("rotten.db"), check=False).returncode == 0, 20, "rm")
    assert restart.wait(60) == 0
    node.sql("rotten.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    assert node.sql("rotten.db", "SELECT count(*) FROM t") == [[1]]
    assert len(asides(node, "rotten.db")) == 1
    node.pid = alone.told()[0]["pid"]


def try_write(node, name):
    done = shell(node.db(name), "INSERT INTO t VALUES (1)", check=False)
    return done.returncode == 0


def test_a_database_is_fetched_when_a_staged_transaction_is_lost(cluster, db):
    """The log refers to a file that is gone, so the database is fetched, from its first transaction on."""
    # It is large enough to be staged, and smaller than raft.log_purge_bytes.
    big = "INSERT INTO t SELECT randomblob(20000) FROM pragma_function_list LIMIT 60"
    cluster.create(db, "BEGIN", "CREATE TABLE t(x)", big, "COMMIT")
    node = cluster.followers()[0]
    cluster.kill(node)
    staged = list((node.data / "staged").iterdir())
    assert staged
    for file in staged:
        file.unlink()
    cluster.restart(node)
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[60]]
    node.wait_for_log("fetched again")


def test_check_names_the_corrupt_copy_while_the_cluster_writes(cluster, db):
    """`check` reads every byte on every node during writes. It finds pages that were corrupted on a running node,
    and names that node."""
    cluster.create(db, "CREATE TABLE t(b)", FILL)
    node = cluster.followers()[0]
    checked = ["check", db, "--dir", cluster.directory]
    with cluster.writing(db, cluster.leader(), statement="INSERT INTO t VALUES (:who || :k)") as _:
        for _ in range(3):
            done = cluster.command(*checked)
            assert done.stdout.count("intact") == 3, done.stdout
    cluster.settle(db)
    with node.client(db) as client:
        client.run("PRAGMA wal_checkpoint(TRUNCATE)")
    flip(slot(node, db) / "database")
    done = cluster.command(*checked, check=False)
    assert done.returncode == 70, done
    lines = {line.split()[1]: line for line in done.stdout.splitlines() if line.startswith(db)}
    assert "DAMAGED" in lines.pop(node.name), done.stdout
    assert all("intact" in line for line in lines.values()), done.stdout
    assert db in done.stderr
    flip(slot(node, db) / "database")


def test_a_failed_sync_at_the_start_is_not_damage(cluster, db, tmp_path):
    """nothing-discarded: the node exits, and its next start serves the same files."""
    cluster.create(db, "CREATE TABLE t(x)", FILL)
    node = cluster.followers()[0]
    node.barrier()
    cluster.kill(node, signal.SIGTERM)
    directory = slot(node, db)
    failing = ["strace", "-D", "-f", "-o", tmp_path / "trace", "-P", directory]
    failing += ["-e", "trace=fsync", "-e", "inject=fsync:error=EIO"]
    done = run(*failing, cluster.program, "node", "--config", node.config, check=False)
    assert done.returncode == SOFTWARE
    assert f"syncing the directory failed on {directory}: Input/output error" in done.stderr
    cluster.restart(node)
    assert not asides(node, db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[60]]
