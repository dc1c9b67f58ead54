"""Nodes and applications are killed and paused under load. No acknowledged write is lost, and the cluster recovers
by itself."""

import os
import signal
import time
from pathlib import Path

import pytest

from harness import LOG_SCHEMA, LONG, Writer, spawn, wait_for
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow


def go_on(writers, moment, rows=20):
    """Waits until every writer has written this many rows after that moment."""
    wait_for(lambda: all(w.after(moment) >= rows for w in writers), 30, "writes after the fault")


def test_writes_survive_a_killed_leader(cluster, db, measured):
    """no-lost-ack: applications on other nodes see a pause and no error, and the node converges."""
    cluster.create(db, *LOG_SCHEMA)
    leader, survivors = cluster.leader(), cluster.followers()
    with cluster.writing(db, *survivors) as writers:
        moment = time.time()
        cluster.kill(leader)
        go_on(writers, moment)
        assert cluster.leader() in survivors
        cluster.restart(leader)
        moment = time.time()
        go_on(writers, moment)
    assert [w.failures() for w in writers] == [[], []]
    cluster.check_log(db, writers)
    gap = max(w.gap(moment - 60) for w in writers)
    measured(f"pause after SIGKILL of the leader: {gap:.2f} s")


def test_writes_count_once_while_leaders_are_killed_repeatedly(cluster, db):
    """Each of many identical statements counts once or not at all."""
    cluster.create(db, *LOG_SCHEMA)
    tick = "UPDATE counter SET n = n + 1"
    writers = []
    for _ in range(3):
        leader, survivors = cluster.leader(), cluster.followers()
        with cluster.writing(db, *survivors, statement=tick) as round_writers:
            moment = time.time()
            cluster.kill(leader)
            go_on(round_writers, moment, 5)
        writers += round_writers
        cluster.restart(leader)
    cluster.same(db)
    done = sum(len(w.acknowledged()) for w in writers)
    unknown = sum(len(w.unknown()) for w in writers)
    count = cluster.leader().sql(db, "SELECT n FROM counter")[0][0]
    assert done <= count <= done + unknown


def test_a_writer_on_the_killed_leader_gets_true_results(cluster, db):
    """Every result that the writer got is true, whatever happened to its node."""
    cluster.create(db, *LOG_SCHEMA)
    leader = cluster.leader()
    writer = Writer(leader.db(db), "local", cluster.directory / "local")
    wait_for(lambda: len(writer.acknowledged()) > 20, what="some rows")
    cluster.kill(leader)
    writer.kill()
    cluster.leader()
    cluster.check_log(db, [writer])
    cluster.restart(leader)
    cluster.check_log(db, [writer])


def test_a_frozen_leader_is_replaced_and_rejoins(cluster, db, measured):
    """one-primary, converges: after SIGSTOP the leader's lease and connections still exist, but another node takes
    over. The old leader follows when it wakes up."""
    cluster.create(db, *LOG_SCHEMA)
    leader, survivors = cluster.leader(), cluster.followers()
    with cluster.writing(db, *survivors, timeout=15) as writers:
        moment = time.time()
        cluster.pause(leader)
        go_on(writers, moment)
        cluster.resume(leader)
        woken = time.time()
        go_on(writers, woken)
        wait_for(lambda: len(cluster.primaries()) == 1, what="one primary")
    assert [w.failures() for w in writers] == [[], []]
    cluster.check_log(db, writers)
    gap = max(w.gap(moment) for w in writers)
    measured(f"pause after SIGSTOP of the leader: {gap:.2f} s")


def test_a_killed_follower_releases_its_lock(cluster, db, measured):
    """The other two nodes keep writing."""
    cluster.create(db, *LOG_SCHEMA)
    leader, (victim, other) = cluster.leader(), cluster.followers()
    with cluster.writing(db, victim) as [lost], cluster.writing(db, leader, other) as writers:
        moment = time.time()
        cluster.kill(victim)
        lost.kill()
        go_on(writers, moment)
        cluster.restart(victim)
    assert [w.failures() for w in writers] == [[], []]
    cluster.check_log(db, [*writers, lost])
    measured(f"pause after SIGKILL of a follower: {max(w.gap(moment) for w in writers):.2f} s")


def test_commits_survive_when_all_nodes_are_killed(cluster, db):
    """no-lost-ack: everything acknowledged is there after the restart, and the checksums agree."""
    cluster.create(db, *LOG_SCHEMA)
    with cluster.writing(db, *cluster.nodes) as writers:
        wait_for(lambda: all(len(w.acknowledged()) > 20 for w in writers), what="some rows")
        for node in cluster.nodes:
            cluster.kill(node)
        for writer in writers:
            writer.kill()
    restart_all(cluster)
    cluster.check_log(db, writers)
    with cluster.writing(db, *cluster.nodes) as more:
        wait_for(lambda: all(w.acknowledged() for w in more), what="new rows")
    cluster.check_log(db, writers + more)


def restart_all(cluster):
    """Restarts the nodes together, because `restart` waits until its node is ready, and that needs a second node."""
    cluster.stop()
    cluster.start()


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_first_reader_after_a_start_sees_the_last_commit(make_cluster, nodes):
    """This holds even before the node is ready, when no node knows yet what was committed."""
    made = make_cluster(nodes=nodes)
    node = made.nodes[0]
    node.sql("a.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    for each in made.nodes:
        made.kill(each)
    made.stop()
    made.spawn()
    wait_for(lambda: os.path.exists(node.db("a.db")), 30, "the mount")
    assert node.sql("a.db", "SELECT x FROM t") == [[1]]
    assert made.stop() == 0


@pytest.mark.parametrize("kills", [7, slow(24)])
def test_a_killed_application_releases_its_locks(cluster, db, kills):
    """The application is killed at any moment, even in COMMIT. Nothing uncommitted is visible, and acknowledged rows
    stay."""
    cluster.create(db, *LOG_SCHEMA)
    writers = []
    for number in range(kills):
        node = cluster.nodes[number % 3]
        writer = Writer(node.db(db), f"victim{number}", cluster.directory / f"victim{number}.{db}")
        wait_for(lambda w=writer, n=number: len(w.acknowledged()) > n % 7, what="some rows")
        writer.kill()
        writers.append(writer)
        with cluster.nodes[(number + 1) % 3].client(db, timeout=3 * TIMEOUT_FACTOR) as client:
            client.run("INSERT INTO log VALUES ('check', ?)", number)
    cluster.check_log(db, writers)


def test_the_open_transaction_of_a_killed_application_is_discarded(cluster, db):
    """The transaction has spilled pages. Its lock is released at once."""
    cluster.create(db, *LOG_SCHEMA)
    soon = 2 * TIMEOUT_FACTOR
    for node, other in zip(cluster.nodes, cluster.nodes[1:] + cluster.nodes[:1], strict=True):
        client = node.client(db)
        client.run("PRAGMA cache_size = 5")
        client.run("BEGIN IMMEDIATE")
        client.run("INSERT INTO log SELECT hex(randomblob(500)), rowid FROM pragma_function_list")
        client.kill()
        other.sql(db, "INSERT INTO log VALUES ('after', (SELECT count(*) FROM log))", timeout=soon)
        node.sql(db, "INSERT INTO log VALUES ('here', (SELECT count(*) FROM log))", timeout=soon)
    cluster.check_log(db, [])
    assert cluster.nodes[0].sql(db, "SELECT n FROM counter") == [[6]]


def test_a_switchover_under_load_fails_no_statement(cluster, db, measured):
    """The named node becomes the leader."""
    cluster.create(db, *LOG_SCHEMA)
    with cluster.writing(db, *cluster.nodes) as writers:
        for _ in range(3):
            target = cluster.followers()[0]
            moment = time.time()
            cluster.command("switchover", "--dir", cluster.directory, "--to", target.name, "--json")
            wait_for(target.is_primary, what=f"{target} to lead")
            go_on(writers, moment, 10)
    assert [w.failures() for w in writers] == [[], [], []]
    cluster.check_log(db, writers)
    measured(f"longest pause of a switchover: {max(w.gap(0) for w in writers):.2f} s")


def test_a_clean_stop_hands_over_the_leadership(cluster, db, measured):
    """After SIGTERM to the leader, another node leads at once, and no statement fails elsewhere."""
    cluster.create(db, *LOG_SCHEMA)
    leader, survivors = cluster.leader(), cluster.followers()
    with cluster.writing(db, *survivors) as writers:
        moment = time.time()
        cluster.kill(leader, signal.SIGTERM)
        go_on(writers, moment)
        assert cluster.leader() in survivors
    assert [w.failures() for w in writers] == [[], []]
    measured(f"pause at a clean stop of the leader: {max(w.gap(moment) for w in writers):.2f} s")
    cluster.restart(leader)
    cluster.check_log(db, writers)


def test_a_clean_stop_interrupts_no_local_commit(cluster, db):
    """The node stops within a bounded time while local applications write. Acknowledged rows stay, and every
    transaction that failed did so before its COMMIT."""
    cluster.create(db, *LOG_SCHEMA)
    for number in range(6):
        node, names = cluster.leader(), [f"local{number}.{n}" for n in range(2)]
        writers = [Writer(node.db(db), name, cluster.directory / f"{name}.{db}") for name in names]
        wait_for(lambda w=writers: all(len(x.acknowledged()) > 20 for x in w), what="some rows")
        cluster.kill(node, signal.SIGTERM)
        for writer in writers:
            writer.kill()
        cluster.restart(node)
        cluster.check_log(db, writers)
        for writer in writers:
            rows = node.sql(db, f"SELECT k FROM log WHERE who = '{writer.who}'")
            assert {k for (k,) in rows} == writer.acknowledged(), "committed, and not told so"


def test_a_clean_stop_does_not_wait_for_an_idle_transaction(cluster, db, measured):
    """A program with an open transaction delays the stop by only a few seconds."""
    cluster.create(db, *LOG_SCHEMA)
    node = cluster.leader()
    with node.client(db) as client:
        client.run("BEGIN IMMEDIATE")
        client.run("INSERT INTO log VALUES ('open', 1)")
        began = time.monotonic()
        cluster.kill(node, signal.SIGTERM)
        took = time.monotonic() - began
    measured(f"a clean stop with a transaction left open: {took:.1f} s")
    cluster.restart(node)
    assert node.sql(db, "SELECT count(*) FROM log") == [[0]]


def test_a_node_can_be_stopped_while_it_replays_the_log(cluster, db, tmp_path):
    """bounded-answer: a node obeys a stop even before it serves, and the next start continues the replay."""
    cluster.create(db, *LOG_SCHEMA)
    node, log = cluster.followers()[0], tmp_path / "log"
    with cluster.writing(db, cluster.leader()) as writers:
        wait_for(lambda: len(writers[0].acknowledged()) > 500, 60, "a log that takes a while")
    node.barrier()
    cluster.kill(node)
    # Each write to a file is delayed by a tenth of a second, so that the replay takes more than a minute.
    slow = ["strace", "-f", "-q", "-o", tmp_path / "trace", "-e", "trace=pwrite64"]
    slow += ["-e", "inject=pwrite64:delay_enter=100000"]
    command = [*slow, cluster.program, "node", "--config", node.config]
    process = spawn(*command, log=log)
    traced = None
    try:
        wait_for(lambda: "leads" in log.read_text(), 30, "a node that replays its log")
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        traced = int(children.read_text())
        os.kill(traced, signal.SIGTERM)
        assert process.wait(LONG) == 0
    finally:
        if process.poll() is None:
            if traced is not None:
                os.kill(traced, signal.SIGKILL)
            process.kill()
            process.wait()
    assert "not replayed to its end" in log.read_text()
    cluster.restart(node)
    cluster.check_log(db, writers)
