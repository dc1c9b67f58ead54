"""One node's disk is full. The other nodes continue. That node refuses the writes or exits, and recovers when there
is space again. The tests restart a node that has exited, as systemd would."""

import os
import signal
import subprocess
import threading
import time
from contextlib import contextmanager

import pytest

from harness import LOG_SCHEMA, LONG, PROGRAM, Machine, SqlError, Writer, taken_down, wait_for
from harness.exit_codes import CONFIG, IO, SOFTWARE
from harness.machine import leader_of
from harness.small_disk import SmallDisk
from harness.tiers import slow

# The errors that an application may get on the node whose disk is full.
TOLD = ("FULL", "IOERR", "BUSY", "CANTOPEN", "disk", "full", "locked", "unable to open")


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """Three machines, each with a small disk of its own."""
    made = []
    directory = tmp_path_factory.mktemp("full")
    with taken_down(made):
        for name in ("n1", "n2", "n3"):
            machine = Machine(directory, name, PROGRAM)
            machine.data.mkdir()
            disk = ["mount", "-t", "tmpfs", "-o", "size=64m", "none", machine.data]
            subprocess.run(disk, check=True)
            made.append(machine)
            small = {"raft": ["log_purge_bytes: 1MiB"]}
            if name == "n1":
                machine.init(**small).start()
            else:
                machine.become_member(made[0], **small)
        yield made


@pytest.fixture
def db(request, three):
    name = f"{request.node.name.translate(str.maketrans('[]', '--'))}.db"
    three[0].sql(name, *LOG_SCHEMA)
    for node in three:
        node.barrier()
    return name


@pytest.fixture
def writer(db, tmp_path):
    """Starts writers, and stops them with the test. Otherwise they would use up the space that another test has
    freed."""
    made = []

    def start(node, who):
        made.append(Writer(node.db(db), who, tmp_path / who))
        return made[-1]

    yield start
    for one in made:
        one.kill()


@contextmanager
def full(node):
    """Keeps the disk completely full, even when the node frees some space."""
    filler, done = node.data / "filler", threading.Event()

    def keep_full():
        while not done.wait(0.01):
            fill(filler)

    fill(filler)
    thread = threading.Thread(target=keep_full)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        filler.unlink()


def fill(path):
    try:
        with open(path, "ab", buffering=0) as file:
            while True:
                file.write(bytes(4096))
    except OSError:
        pass


def has_ended(node):
    """Whether the node has exited for lack of space. No other exit code is allowed: 78 would keep systemd from
    restarting it."""
    code = node.process.poll()
    assert code in (None, IO, SOFTWARE) and code != CONFIG, f"{code}: {node.log()[-2000:]}"
    if code is not None:
        assert "No space left on device" in node.log()[-2000:]
    return code is not None


def comes_back(node):
    """Restarts the node whenever it exits, as systemd does, until it is back."""

    def ready():
        if node.process.poll() is not None:
            node.start(ready=False)
        return node.is_ready()

    wait_for(ready, 60, f"{node} again: {node.log()[-2000:]}")


def same(nodes, name, writers):
    """no-lost-ack, converges: every node has all acknowledged rows."""
    acknowledged = {(w.who, k) for w in writers for k in w.acknowledged()}
    contents = set()
    for node in nodes:
        node.barrier()
        rows = {(who, k) for who, k in node.sql(name, "SELECT who, k FROM log")}
        assert acknowledged <= rows
        ((n,),) = node.sql(name, "SELECT n FROM counter")
        assert n == len(rows)
        contents.add(node.content(name))
    assert len(contents) == 1


@pytest.mark.parametrize("who", ["leader", slow("follower")])
def test_other_nodes_continue_and_the_full_node_recovers(three, db, who, writer):
    leader = leader_of(three)
    node = leader if who == "leader" else next(node for node in three if node is not leader)
    others = [other for other in three if other is not node]
    writers = [writer(each, each.name) for each in three]
    mine = writers[three.index(node)]
    wait_for(lambda: all(one.acknowledged() for one in writers), 30, "rows of all")
    with full(node):
        since = time.time()

        def others_go_on():
            fill(node.data / "filler")
            return all(writers[three.index(each)].after(since + 1) > 20 for each in others)

        wait_for(others_go_on, 30, "rows of the others")
        wait_for(lambda: has_ended(node) or mine.failures(), 30, "what it cannot write")
    for other in others:
        assert not writers[three.index(other)].failures()
    comes_back(node)
    # A connection to a daemon that has ended is of no use any more.
    mine.kill()
    again = writer(node, "again")
    wait_for(lambda: len(again.acknowledged()) > 20, 30, "rows of the node that is back")
    for one in (*(each for each in writers if each is not mine), again):
        one.stop()
    assert all(any(word in why for word in TOLD) for _, why in mine.failures()), mine.failures()
    same(three, db, [*writers, again])


def test_a_writer_is_told_that_the_disk_is_full(three, db):
    """The failed transaction reaches no node. Nobody else writes, so the node has no reason to exit."""
    node = next(node for node in three if not node.is_primary())
    node.barrier()
    wait_for(lambda: node.sql(db, "PRAGMA journal_mode") == [["wal"]], 30, "WAL mode")
    # The connection comes first. The node closes the files of an unused database, and needs space to open them again.
    with node.client(db) as client:
        assert client.one("SELECT count(*) FROM log") == 0
        with full(node):
            with pytest.raises(SqlError) as refused:
                client.run("INSERT INTO log VALUES (randomblob(100000), 1)")
            assert refused.value.name == "SQLITE_FULL", refused.value
            assert node.process.poll() is None and node.is_ready()
    node.sql(db, "INSERT INTO log VALUES ('there is space', 1)")
    for each in three:
        each.barrier()
        assert each.sql(db, "SELECT who FROM log") == [["there is space"]]


def test_a_node_that_cannot_store_a_transaction_reports_lag(three, db):
    """The node still receives heartbeats and small transactions, but this transaction needs a file of its own."""
    node = next(node for node in three if not node.is_primary())
    other = next(each for each in three if each is not node)
    wait_for(node.is_ready, 30, "it follows")
    before = len(node.log())

    def is_behind():
        """A node is also not ready during an election."""
        code, answer = node.ask("/readiness")
        return code == 503 and "behind its leader" in answer["reason"]

    with full(node):
        other.sql(db, "INSERT INTO log VALUES (randomblob(3000000), 1)")
        wait_for(lambda: has_ended(node) or is_behind(), 20, "that it is behind")
        if node.process.poll() is None:
            assert node.ask("/replica?lag=1s")[0] == 503
            told = "does not follow its leader"
            wait_for(lambda: told in node.log()[before:], 10, "a line")
            assert "is full" in node.log()[before:]
            assert node.log()[before:].count(told) == 1
    comes_back(node)
    node.barrier()
    assert node.content(db) == other.content(db)


def test_a_node_starts_once_its_disk_has_space(three, db, writer):
    """With a full disk, the node either starts or says in one line that there is no space."""
    node = next(node for node in three if not node.is_primary())
    other = next(each for each in three if each is not node)
    node.stop(signal.SIGKILL)
    rows = writer(other, "w")
    wait_for(lambda: len(rows.acknowledged()) > 50, 30, "rows that it lacks")
    with full(node):
        for _ in range(3):
            fill(node.data / "filler")
            before = len(node.log())
            node.start(ready=False)
            wait_for(lambda: has_ended(node) or node.is_ready(), 30, "a start, or its end")
            if node.process.poll() is None:
                node.stop(signal.SIGKILL)
                continue
            said = [line for line in node.log()[before:].splitlines() if "litefs-py:" in line]
            assert len(said) == 1 and "No space left on device" in said[0], said
            assert str(node.data) in said[0]
    comes_back(node)
    rows.stop()
    same(three, db, [rows])


def test_a_node_outlives_a_checkpoint_for_which_its_disk_has_no_room(tmp_path):
    """The transaction fits twice, into the log and the WAL, but not a third time."""
    with taken_down([Machine(tmp_path, "n1", PROGRAM)]) as (node,):
        disk = SmallDisk(node.directory / "disk", 256)
        node.data = disk.data
        node.init(raft=["log_purge_bytes: 1MiB"]).start()
        node.sql("app.db", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
        disk.fill(free_share=0.2)
        with node.client("app.db") as client:
            client.run("INSERT INTO t VALUES (randomblob(18000000))")

            def postpones_the_purge():
                client.run("INSERT INTO t VALUES (1)")
                return "purging the log has failed" in node.log()

            wait_for(postpones_the_purge, LONG, "a checkpoint that fails")
            client.run("INSERT INTO t VALUES ('still served')")
            assert "No space left on device" in node.log()
            disk.free()
            files = list(node.data.glob("dbs/*/database"))
            wait_for(lambda: max(map(os.path.getsize, files)) > 18_000_000, LONG, "the checkpoint")
        node.stop(signal.SIGKILL)
        rows = node.start().sql("app.db", "SELECT length(x) FROM t WHERE length(x) > 1")
        assert rows == [[18_000_000], [len("still served")]]
