"""A commit that SQLite had acknowledged, but LiteFS had not processed when it ended, so that only the WAL has it."""

import shutil
import sqlite3
import time
from contextlib import closing, contextmanager

from rover import Rover

from harness import LONG, end_process, wait_for
from harness.processes import pause_process
from harness.slow_calls import slow_calls


def commit_in_flight(node, db, directory, who):
    """Writes the WAL that an application's SQLite would leave, into a stopped node."""
    files = node.directory / "data/litefs/dbs" / db
    copy = directory / f"{who}.db"
    shutil.copy(files / "database", copy)
    shutil.copy(files / "wal", f"{copy}-wal")
    with closing(sqlite3.connect(copy, isolation_level=None)) as connection:
        connection.execute("INSERT INTO log VALUES (?, 1)", (who,))
        # The copy is made before the connection is closed, because SQLite checkpoints then.
        shutil.copy(f"{copy}-wal", files / "wal")


def stop_beneath_an_application(cluster, db, log, nodes):
    """Kills the nodes at once while an application writes, so that a WAL remains."""
    # The pause keeps the WAL short of a reset, after which the daemon does not finish the first commit.
    with Rover(cluster, db, log, pause=0.02) as rover:
        rover.wrote(time.time())
        leader = cluster.leader()
        # LiteFS ends a moment after its daemon. The application must not close the database meanwhile, and remove its WAL.
        pause_process(leader.litefs_pid())
        for node in nodes(leader):
            cluster.kill(node)
    return leader


def who_wrote(node, db):
    return {who for (who,) in node.sql(db, "SELECT DISTINCT who FROM log")}


def test_a_commit_in_flight_survives_the_loss_of_all_nodes(cluster, db, tmp_path):
    """nothing-discarded: LiteFS alone would cut it off."""
    leader = stop_beneath_an_application(cluster, db, tmp_path / "log", lambda _: cluster.nodes)
    commit_in_flight(leader, db, tmp_path, "in flight")
    cluster.stop()
    cluster.start()
    cluster.same(db)
    assert "in flight" in who_wrote(cluster.leader(), db)
    leader.wait_for_log("finished the commit that LiteFS had answered")


@contextmanager
def held_start(cluster, gates):
    """Makes each call of LiteFS wait until the directory `gates` has a file that is named after its subcommand."""
    link = cluster.directory.parent / "bin" / "litefs"
    link.unlink()
    wait = f'until [ -e "{gates}/$1" ]; do sleep 0.05; done'
    link.write_text(f'#!/bin/sh\n{wait}\nexec {cluster.litefs} "$@"\n')
    link.chmod(0o755)
    try:
        yield
    finally:
        for subcommand in ("version", "mount"):
            (gates / subcommand).touch()
        link.unlink()
        link.symlink_to(cluster.litefs)


def is_empty(path):
    try:
        return path.stat().st_size == 0
    except FileNotFoundError:
        return True


def test_a_commit_in_flight_is_set_aside_after_a_failover(cluster, db, tmp_path):
    """nothing-discarded, one-history: LiteFS starts, and empties the WAL, between the copies of the database and the WAL."""
    leader = stop_beneath_an_application(cluster, db, tmp_path / "log", lambda leader: [leader])
    commit_in_flight(leader, db, tmp_path, "in flight")
    cluster.write(db, "INSERT INTO log VALUES ('elsewhere', 1)")
    with held_start(cluster, tmp_path):
        restart = cluster.restarting(leader)
        daemon = wait_for(lambda: cluster.next_pid(leader), LONG, "the next daemon")
        files = leader.directory / "data/litefs/dbs" / db
        trace = tmp_path / "trace"
        with slow_calls(daemon, "copy_file_range", 600, trace, "-f", "-P", files / "database"):
            (tmp_path / "version").touch()
            wait_for(lambda: "copy_file_range(" in trace.read_text(), LONG, "the daemon's copy")
            (tmp_path / "mount").touch()
            wait_for(lambda: is_empty(files / "wal"), LONG, "LiteFS's checkpoint")
        assert end_process(restart) == 0
    cluster.has_restarted(leader)
    cluster.same(db)
    assert "elsewhere" in who_wrote(leader, db) and "in flight" not in who_wrote(leader, db)

    def set_aside():
        return [kept for kept in leader.by_socket("/diverged")[1] if kept["id"].startswith(db)]

    kept = wait_for(set_aside, 10, "what was set aside")
    assert len(kept) == 1, kept
    # A comparison that came earlier could have found nothing to set aside.
    assert leader.log().rindex("finished the commit") < leader.log().rindex("was set aside")
    out, config = tmp_path / "kept.db", leader.config
    cluster.command("diverged", "export", "--config", config, kept[0]["id"], out)
    with closing(sqlite3.connect(out)) as connection:
        found = connection.execute("SELECT count(*) FROM log WHERE who = 'in flight'").fetchone()
    assert found == (1,)


def test_a_litefs_that_is_killed_loses_nothing(cluster, db, tmp_path):
    """nothing-discarded: its own node restarts it, and has the newest data."""
    with Rover(cluster, db, tmp_path / "log") as rover:
        for _ in rover.kill_primaries(6):
            pass
    cluster.same(db)
    there = {k for (k,) in cluster.leader().sql(db, "SELECT k FROM log")}
    assert not rover.acknowledged() - there
