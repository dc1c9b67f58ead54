"""Failures in a cluster of three nodes with `engine: litefs` and a real LiteFS."""

import json
import os
import shutil
import signal
import sqlite3
import statistics
import subprocess
import time
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path

import pytest
from rover import Rover

from harness import LOG_SCHEMA, LONG, is_alive, run, wait_for
from harness.backups import refusal
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow
from harness.witness import Witness, witness_of

# The number of rounds under load. `make torture` runs more.
ROUNDS = int(os.environ.get("LITEFS_PY_ROUNDS", "6"))


def rows(node, db):
    return {k for _, k in node.sql(db, "SELECT who, k FROM log")}


def ended_with_99(cluster):
    return [node for node in cluster.nodes if "could not be applied" in node.log()]


def test_roles_and_health(cluster, db):
    """one-primary: the API reports the same for this engine as for the other."""
    (leader,) = cluster.primaries()
    for node in cluster.nodes:
        replica = node is not leader
        assert node.ask("/primary")[0] == (503 if replica else 200)
        assert node.ask("/replica?lag=5s")[0] == (200 if replica else 503)
        assert node.ask("/health")[0] == node.ask("/readiness")[0] == 200
        status = node.ask("/cluster")[1]
        assert status["leader"] == leader.name and status["serving"]
        assert [m["role"] for m in status["members"] if m["name"] == leader.name] == ["leader"]

        def is_told(node=node):
            told = node.databases().get(db, {})
            # The daemon polls the size after the position.
            is_new = told.get("position") == node.position(db) and told["pages"] > 1
            return told if is_new else None

        told = wait_for(is_told, 5, f"the position that LiteFS has on {node}")
        assert (node.mount / f"{db}-pos").read_text().strip() == told["position"]
        assert told["journal"] == "wal"
        marker = node.mount / ".primary"
        assert (marker.read_text().strip() if replica else marker.exists()) == (
            leader.name if replica else False
        )
    leader.sql(db, "INSERT INTO log VALUES ('b', 1)")
    other = cluster.followers()[0]
    other.barrier()
    assert rows(other, db) == {1}
    history = other.ask("/history")[1]
    assert history[-1]["leader"] == leader.name


def test_an_export_from_a_replica_has_the_latest_commit(cluster, db, tmp_path):
    (leader,) = cluster.primaries()
    leader.sql(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.command("export", db, tmp_path / "out.db", "--config", cluster.followers()[0].config)
    with closing(sqlite3.connect(tmp_path / "out.db")) as exported:
        assert exported.execute("SELECT k FROM log").fetchall() == [(1,)]


def test_litefs_has_only_private_sockets(cluster):
    """authenticated-access: LiteFS knows no authentication, so it uses no TCP. The daemon has its port, on loopback."""
    tables = [Path(f"/proc/net/{name}").read_text().splitlines()[1:] for name in ("tcp", "tcp6")]
    sockets = {f"socket:[{fields[9]}]": fields for fields in map(str.split, chain(*tables))}

    def tcp_of(pid):
        found = []
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                found.append(sockets.get(os.readlink(descriptor)))
        return filter(None, found)

    for node in cluster.nodes:
        assert not list(tcp_of(node.litefs_pid()))
        listening = {fields[1] for fields in tcp_of(node.pid) if fields[3] == "0A"}
        # The others are the mesh and the API.
        assert len(listening) == 3 and f"0100007F:{node.port:04X}" in listening
        assert (node.data / "litefs-daemon").stat().st_mode & 0o777 == 0o700


def switched_over(leader, refused=None):
    """Retries the switchover until it succeeds. It is refused until another node's LiteFS is attached. It is also
    refused, without any change, if LiteFS cannot get its HALT lock within 5 s because transactions follow each other
    without a pause."""

    def asked():
        code, told = leader.by_socket("/switchover", "POST", {}, timeout=30)
        if code == 200:
            return told
        assert "is attached" in told["error"] or "did not answer HALT" in told["error"], told
        if refused is not None and "HALT" in told["error"]:
            refused.append(told["error"])
        return None

    return wait_for(asked, 30, "a switchover")


@pytest.mark.parametrize("mode", ["wal", slow("delete")])
def test_switchovers_under_load_lose_nothing(cluster, db, tmp_path, mode, measured):
    """no-lost-ack for a planned switchover. LiteFS never exits with 99."""
    if mode == "delete":
        db = "rollback.db"
        cluster.leader().sql(db, "PRAGMA journal_mode = delete", *LOG_SCHEMA)
        cluster.settle(db)
    pauses, refused = [], []
    with Rover(cluster, db, tmp_path / "log") as rover:
        rover.wrote(time.time())
        for _ in range(ROUNDS):
            leader = cluster.leader()
            moment = time.time()
            told = switched_over(leader, refused)
            rover.wrote(time.time(), 10)
            pauses.append(rover.gap(moment))
            assert cluster.leader().name == told["leader"] != leader.name
    cluster.same(db)
    missing = rover.acknowledged() - rows(cluster.leader(), db)
    assert not missing, f"{len(missing)} acknowledged rows are lost"
    assert not ended_with_99(cluster)
    measured(
        f"switchover under load, {mode}: pause {statistics.median(pauses) * 1000:.0f} ms median, "
        f"{max(pauses) * 1000:.0f} ms worst of {len(pauses)}, 0 of {len(rover.acknowledged())} lost"
        f"{f', refused {len(refused)} times' if refused else ''}"
    )


def test_a_switchover_goes_to_the_named_node_or_is_rejected(cluster, db):
    leader, target = cluster.leader(), cluster.followers()[0]
    code, told = target.by_socket("/switchover", "POST", {"to": leader.name})
    assert code == 412, told
    code, told = target.by_socket("/switchover", "POST", {"to": "nobody"})
    assert code == 412, told
    code, told = leader.by_socket("/switchover", "POST", {"to": target.name}, timeout=30)
    assert (code, told["leader"]) == (200, target.name)
    wait_for(target.is_primary, 10, "the target to be primary")
    assert target.ask("/history")[1][-1]["cause"] == "switchover"


@pytest.mark.parametrize("kills", [2, slow(ROUNDS)])
def test_a_killed_litefs_is_restarted(cluster, db, tmp_path, kills, measured):
    """Its session ends at once, and its mount is removed before the restart."""
    with Rover(cluster, db, tmp_path / "log") as rover:
        pauses = [rover.gap(moment) for moment in rover.kill_primaries(kills)]
    cluster.same(db)
    lost = len(rover.acknowledged() - rows(cluster.leader(), db))
    assert not ended_with_99(cluster)
    measured(
        f"SIGKILL of LiteFS: writes again after {statistics.median(pauses) * 1000:.0f} ms median, "
        f"{max(pauses) * 1000:.0f} ms worst of {len(pauses)}; {lost} acknowledged rows lost in all"
    )


def test_litefs_ends_with_its_killed_daemon(cluster, db, tmp_path, measured):
    """one-primary: LiteFS ends with its daemon; another node takes over when the lease has run out."""
    with Rover(cluster, db, tmp_path / "log") as rover:
        rover.wrote(time.time())
        leader = cluster.leader()
        litefs = leader.litefs_pid()
        moment = time.time()
        cluster.kill(leader)
        wait_for(lambda: not is_alive(litefs), 2, "the end of LiteFS")
        rover.wrote(time.time())
        pause = rover.gap(moment)
        assert cluster.leader() is not leader
    cluster.restart(leader)
    cluster.same(db)
    measured(f"SIGKILL of the primary's daemon: writes elsewhere after {pause:.2f} s")


def test_the_guard_ends_litefs_when_the_daemon_is_paused(cluster, db, tmp_path, measured):
    """one-primary, pause-proof: its guard ends LiteFS before another node becomes primary."""
    with Rover(cluster, db, tmp_path / "log") as rover:
        rover.wrote(time.time())
        leader = cluster.leader()
        litefs = leader.litefs_pid()
        moment = time.time()
        cluster.pause(leader)
        wait_for(lambda: not is_alive(litefs), 10, "the end of LiteFS")
        dead = time.time() - moment
        assert not [node for node in cluster.followers_of(leader) if node.is_primary()]
        wait_for(lambda: any(n.is_primary() for n in cluster.followers_of(leader)), 15)
        rover.wrote(time.time())
        pause = rover.gap(moment)
        cluster.resume(leader)
    cluster.heal()
    cluster.same(db)
    measured(
        f"the primary's daemon paused: LiteFS ended after {dead:.2f} s, writes elsewhere after {pause:.2f} s"
    )


def test_a_hanging_litefs_is_killed(cluster, db, tmp_path, measured):
    """The daemon kills a LiteFS that does not answer."""
    with Rover(cluster, db, tmp_path / "log") as rover:
        rover.wrote(time.time())
        leader = cluster.leader()
        litefs = leader.litefs_pid()
        moment = time.time()
        os.kill(litefs, signal.SIGSTOP)
        wait_for(lambda: not is_alive(litefs), 15, "the end of LiteFS")
        rover.wrote(time.time())
        pause = rover.pause_after(moment)
    cluster.heal()
    cluster.same(db)
    measured(f"LiteFS paused: killed, and writes again after {pause:.2f} s")


def test_without_a_majority_nobody_writes(cluster, db):
    """one-primary: a primary whose renewals no quorum confirms gives up, in bounded time."""
    leader = cluster.leader()
    for node in cluster.followers_of(leader):
        cluster.pause(node)
    began = time.time()
    wait_for(lambda: not leader.info().get("isPrimary"), 10, "the end of the primary")
    assert time.time() - began < 4 + TIMEOUT_FACTOR
    for node in cluster.followers_of(leader):
        cluster.resume(node)
    cluster.heal()
    cluster.write(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.same(db)


def test_diverged_data_is_set_aside(cluster, db, tmp_path):
    """nothing-discarded: what only the old primary had is kept before LiteFS overwrites it."""
    leader, others = cluster.leader(), cluster.followers()
    with leader.client(db) as client:
        # The client starts before the pause, because the lease ends soon after it.
        client.run("SELECT count(*) FROM log")
        for node in others:
            cluster.pause(node)
            # Otherwise its LiteFS would still find the transaction in its socket.
            node.kill_litefs()
        client.run("INSERT INTO log VALUES ('only here', 1)")
        client.close()
    kept = leader.position(db)
    cluster.kill(leader)
    for node in others:
        cluster.resume(node)
    wait_for(lambda: any(n.is_primary() for n in others), 20, "another primary")
    new = cluster.leader()
    for number in range(3):
        new.sql(db, f"INSERT INTO log VALUES ('elsewhere', {number})")
    cluster.restart(leader)
    cluster.same(db)
    assert ("only here",) not in {tuple(r) for r in leader.sql(db, "SELECT who FROM log")}
    code, listed = leader.by_socket("/diverged")
    listed = [kept for kept in listed if kept["id"].startswith(db)]
    assert code == 200 and len(listed) == 1, listed
    (one,) = listed[0]["databases"]
    assert one["name"] == db and int(one["position"][:16], 16) >= int(kept[:16], 16)
    assert new.name in listed[0]["why"]
    out = tmp_path / "kept.db"
    config = leader.config
    cluster.command("diverged", "export", "--config", config, listed[0]["id"], out)
    shown = subprocess.run(
        ["sqlite3", out, "SELECT who FROM log"], capture_output=True, text=True, check=True
    )
    assert shown.stdout.split("\n")[0] == "only here"
    code, metrics = leader.by_socket("/metrics")
    assert "litefs_py_set_aside_total 0" not in metrics
    assert not any(db in kept["id"] for n in others for kept in n.by_socket("/diverged")[1])


def test_a_database_that_litefs_cannot_open_is_fetched(cluster, db):
    """converges, nothing-discarded: LiteFS alone would not start again. The damaged files are kept."""
    leader, node = cluster.leader(), cluster.followers()[0]
    before = len(node.by_socket("/diverged")[1])
    cluster.kill(node, signal.SIGTERM)
    file = node.directory / "data/litefs/dbs" / db / "database"
    with file.open("r+b") as database:
        database.seek(4096 + 100)
        database.write(b"rotten")
    leader.sql(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.restart(node)
    cluster.same(db)
    listed = node.by_socket("/diverged")[1]
    assert len(listed) == before + 1
    assert any("could not open it" in one["why"] for one in listed)


def test_an_empty_node_catches_up(cluster, db):
    """caught-up, converges: it is never primary before it has everything."""
    leader, node = cluster.leader(), cluster.followers()[0]
    cluster.kill(node, signal.SIGTERM)
    shutil.rmtree(node.directory / "data/litefs")
    leader.sql(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.restart(node)
    cluster.same(db)
    assert not [kept for kept in node.by_socket("/diverged")[1] if db in kept["id"]]


def test_a_stopping_primary_hands_over_first(cluster, db, tmp_path, measured):
    """Nothing is lost, and nobody waits for a lease to expire."""
    with Rover(cluster, db, tmp_path / "log") as rover:
        rover.wrote(time.time())
        leader = cluster.leader()
        moment = time.time()
        cluster.kill(leader, signal.SIGTERM)
        rover.wrote(time.time())
        pause = rover.gap(moment)
    cluster.restart(leader)
    cluster.same(db)
    missing = rover.acknowledged() - rows(cluster.leader(), db)
    assert not missing
    measured(f"stop in order of the primary's node: pause {pause * 1000:.0f} ms")


def test_litefs_own_promotion_still_works(cluster, db):
    """Existing scripts use it."""
    leader, target = cluster.leader(), cluster.followers()[0]
    assert target.litefs("/promote", "POST", timeout=LONG)[0] == 200
    wait_for(target.is_primary, 10, "the promoted node to be primary")
    wait_for(lambda: not leader.is_primary(), 5, "the end of the primary before")
    target.sql(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.same(db)


def test_an_unmounted_mount_is_mounted_again(cluster, db):
    node = cluster.followers()[0]
    litefs = node.litefs_pid()
    subprocess.run(["umount", "-l", node.mount], check=True, timeout=20)
    wait_for(lambda: not is_alive(litefs), 15, "the end of LiteFS")
    cluster.heal()
    cluster.same(db)


def test_the_whole_cluster_starts_again(cluster, db):
    """The cluster keeps its data, its id and its history."""
    cluster.leader().sql(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.settle(db)
    before = cluster.leader().ask("/history")[1]
    assert cluster.stop() == 0
    assert not cluster.leftovers()
    cluster.start()
    cluster.same(db)
    assert rows(cluster.leader(), db) == {1}
    after = cluster.leader().ask("/history")[1]
    new = [change for change in after if change["term"] > before[-1]["term"]]
    # The cluster keeps the last 100 changes, and the tests before this one may have made more.
    assert after == (before + new)[-100:]


def test_a_witness_is_refused(cluster, tmp_path):
    with Witness(tmp_path, cluster.program) as witness:
        assert "engine: embedded" in refusal(witness.add_to(cluster.followers()[0], check=False))
        assert witness_of(cluster.leader()) == {}


def test_another_engine_is_refused(cluster):
    """One engine does not open the data directory of the other."""
    node = cluster.followers()[0]
    config = node.config
    text = config.read_text()
    cluster.kill(node, signal.SIGTERM)
    try:
        other = text.replace("engine: litefs", "engine: embedded")
        config.write_text(other.replace(f"port: {node.port}", "port: 20202"))
        ended = cluster.command("node", "--config", config, check=False, deadline=20)
        assert ended.returncode == 78, ended
        assert "belongs to a cluster with the engine litefs" in ended.stderr
    finally:
        config.write_text(text)
    cluster.restart(node)


def test_an_application_is_run(make_cluster, tmp_path):
    """The command in `litefs.exec` starts when the node is ready, and is stopped before LiteFS. Its exit code is
    passed on."""
    one = make_cluster(nodes=1)
    node = one.nodes[0]
    node.sql("app.db", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    config, log = node.config, tmp_path / "app.log"
    script = (
        f'trap \'sqlite3 {node.db("app.db")} "INSERT INTO t VALUES (2)"; echo stopped >> {log}; '
        f"exit 7' TERM; sqlite3 {node.db('app.db')} 'INSERT INTO t VALUES (1)'; "
        f'echo "$0 $1" >> {log}; while true; do sleep 0.05; done'
    )
    one.kill(node, signal.SIGTERM)
    text = config.read_text()
    assert " exec: []" in text
    command = ["sh", "-c", script, "a  b", 'c "d"']
    config.write_text(text.replace(" exec: []", f" exec: {json.dumps(command)}"))
    path = {
        **os.environ,
        "PATH": f"{one.litefs.parent}:{one.directory.parent / 'bin'}:{os.environ['PATH']}",
    }
    daemon = subprocess.Popen([one.program, "node", "--config", config], env=path)
    try:
        wait_for(lambda: log.exists() and log.read_text(), 30, "the application")
        daemon.terminate()
        assert daemon.wait(30 * TIMEOUT_FACTOR) == 0
        assert log.read_text() == 'a  b c "d"\nstopped\n'
        # When the application exits by itself, the node exits with the same code.
        config.write_text(text.replace(" exec: []", ' exec: [sh, -c, "exit 5"]'))
        ended = run(one.program, "node", "--config", config, deadline=60, check=False, env=path)
        assert ended.returncode == 5, ended
    finally:
        daemon.kill()
        daemon.wait(10)
        config.write_text(text)
    one.restart(node)
    assert node.sql("app.db", "SELECT x FROM t") == [[1], [2]]
