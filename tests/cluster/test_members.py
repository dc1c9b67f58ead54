"""Membership changes: joining with tokens, removal, demotion and promotion, also with invalid tokens and concurrent
operators."""

import json
import shutil
import signal
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from harness import PROGRAM, Machine, SqlError, Writer, taken_down, token, wait_for
from harness.exit_codes import (
    CANNOT_CREATE,
    CONFIG,
    NO_INPUT,
    NO_PERMISSION,
    TRY_AGAIN,
    UNAVAILABLE,
    USAGE,
)
from harness.machine import leader_of
from harness.processes import free_port

# Each run adds about 200 KB.
FILL = "INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 60"


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """Makes machines, and takes them down after the file's last test."""
    made = []

    def machine(name):
        made.append(Machine(tmp_path_factory.mktemp("machine"), name, PROGRAM))
        return made[-1]

    with taken_down(made):
        yield machine


@pytest.fixture(scope="module")
def three(machines):
    """A cluster of three, made by tokens, with a database."""
    first = machines("n1").init().start()
    first.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    others = []
    for name in ("n2", "n3"):
        node = machines(name)
        node.become_member(first)
        others.append(node)
    return [first, *others]


def test_a_cluster_is_made_by_tokens_and_survives_its_first_node(three, tmp_path):
    """no-lost-ack: what was acknowledged before and after is on the nodes that are left."""
    first, second, third = three
    third.barrier()
    assert third.sql("app.db", "SELECT x FROM t") == [[1]]
    third.sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")
    second.barrier()
    writer = Writer(second.db("app.db"), "w", tmp_path / "log")
    wait_for(lambda: len(writer.acknowledged()) > 20, 20, "rows")
    first.stop(signal.SIGKILL)
    killed = time.time()
    wait_for(lambda: writer.after(killed) > 20, 30, "rows after the loss of the first node")
    writer.stop()
    third.barrier()
    rows = {k for (k,) in third.sql("app.db", "SELECT k FROM log")}
    assert writer.acknowledged() <= rows
    assert not writer.failures()
    first.start()


def test_invalid_tokens_are_rejected_and_change_nothing(three, machines):
    first = leader_of(three)
    good = token(first)
    used = token(first)
    node = machines("n4")
    members = first.members()

    def refused(text, code, words, *servers):
        done = node.join(text, *(servers or [first]))
        assert (done.returncode, words in done.stderr) == (code, True), done.stderr
        assert len(done.stderr.strip().splitlines()) == 1, done.stderr
        assert "unexpected error" not in done.stderr
        assert not node.config.exists() and not node.data.exists()
        assert first.members() == members

    refused(good[:-3], USAGE, "cut short")
    refused("hello", USAGE, "not a token")
    wrong = good[:-1] + ("0" if good[-1] != "0" else "1")
    refused(wrong, NO_PERMISSION, "secret is wrong")
    prefix, ca, number, secret = good.split(".")
    refused(".".join([prefix, ca, "00" * 8, secret]), NO_PERMISSION, "not known")
    stranger = ".".join([prefix, "00" * 32, number, secret])
    refused(stranger, NO_PERMISSION, "not a node of the cluster")
    refused(good, UNAVAILABLE, "cannot reach", "127.0.0.1:1")
    revoked = token(first)
    first.ask_cli("token", "revoke", revoked.split(".")[2])
    refused(revoked, NO_PERMISSION, "revoked")
    short = token(first, "--ttl", "1s")
    wait_for(lambda: states(first)[short.split(".")[2]] == "expired", 10, "the token's end")
    refused(short, NO_PERMISSION, "expired")
    mine, node.mesh = node.mesh, first.mesh
    refused(good, NO_PERMISSION, f"the address of {first.name}")
    node.mesh = "0.0.0.0:4321"
    refused(good, USAGE, "no address that others can reach")
    node.mesh = "10.0.0.9:4321"
    refused(good, NO_PERMISSION, "from its own machine alone")
    node.mesh = mine
    assert states(first)[number] == "unused"
    other = machines("n5")
    assert other.join(used, first).returncode == 0
    try:
        members = wait_for(lambda: first.members() if "n5" in first.members() else None)
        refused(used, NO_PERMISSION, "used")
        taken = Machine(node.directory, "n5", PROGRAM)
        done = taken.join(good, first)
        assert (done.returncode, "has this name" in done.stderr) == (NO_PERMISSION, True)
        # The token is still valid after the refusal, and an existing configuration is not overwritten.
        node.config.write_text("precious")
        done = node.join(good, first)
        assert (done.returncode, node.config.read_text()) == (CANNOT_CREATE, "precious")
        assert states(first)[number] == "unused"
    finally:
        first.ask_cli("member", "remove", "n5")


def states(machine):
    return {one["id"]: one["state"] for one in machine.answer("token", "list")["tokens"]}


def test_a_token_cannot_be_used_twice_at_once(three, machines):
    """Two machines use one token, and only one of them is admitted."""
    first = leader_of(three)
    one = token(first)
    both = [machines("n6"), machines("n7")]
    with ThreadPoolExecutor() as pool:
        done = list(pool.map(lambda node: node.join(one, first), both))
    try:
        assert sorted(each.returncode for each in done) == [0, NO_PERMISSION], done
    finally:
        for node in both:
            first.ask_cli("member", "remove", node.name, check=False)


def test_a_learner_that_is_down_does_not_stop_an_import(machines, tmp_path):
    voter, learner = machines("voter").init().start(), machines("learner")
    assert learner.join(token(voter, "--learner"), voter).returncode == 0
    wait_for(lambda: voter.members().get("learner") == "learner", 20, "the learner")
    with closing(sqlite3.connect(tmp_path / "old.db")) as old:
        # A file of this size is sent to the members beside the Raft log.
        old.executescript("CREATE TABLE t(x); INSERT INTO t VALUES (randomblob(8000000))")
    voter.ask_cli("import", tmp_path / "old.db", "old.db")
    assert voter.sql("old.db", "SELECT length(x) FROM t") == [[8000000]]
    voter.stop()


def test_the_mount_follows_a_demotion_and_a_promotion_at_once(three):
    first = leader_of(three)
    node = next(node for node in three if node is not first)
    for _ in range(3):
        first.ask_cli("member", "demote", node.name)
        try:
            node.barrier()
            with pytest.raises(SqlError, match="SQLITE_READONLY"):
                node.sql("app.db", "UPDATE t SET x = x")
        finally:
            first.ask_cli("member", "promote", node.name)
        node.barrier()
        node.sql("app.db", "UPDATE t SET x = x")


def test_a_learner_only_reads_until_it_is_promoted(three, machines):
    first = leader_of(three)
    first.sql("app.db", "INSERT INTO t VALUES (2)")
    node = machines("n8")
    assert node.join(token(first, "--learner"), first).returncode == 0
    node.start()
    wait_for(lambda: node.ask("/cluster")[1]["raft_role"] == "learner", 20, "a learner")
    wait_for(lambda: "read_only=true" in node.log(), 20, "a read-only mount")
    node.barrier()
    assert [2] in node.sql("app.db", "SELECT x FROM t")
    for statement in ("INSERT INTO t VALUES (3)", "CREATE TABLE u(x)"):
        with pytest.raises(SqlError) as refused:
            # The refusal does not wait for this busy timeout, which is far beyond the test's deadline.
            node.sql("app.db", statement, timeout=600)
        assert refused.value.name == "SQLITE_READONLY"
    made = node.cli_sqlite("new.db", "CREATE TABLE u(x)")
    assert made.returncode != 0 and "unable to open" in made.stderr, made
    first.ask_cli("member", "promote", "n8")
    wait_for(lambda: first.members()["n8"] == "voter", 20, "its vote")
    wait_for(lambda: "read_only=false" in node.log(), 20, "a mount for writers")
    node.sql("app.db", "INSERT INTO t VALUES (4)")
    again = first.ask_cli("member", "promote", "n8", check=False)
    assert (again.returncode, "votes already" in again.stderr) == (CANNOT_CREATE, True)
    first.ask_cli("member", "demote", "n8")
    assert first.members()["n8"] == "learner"
    # Two operators act at once. The changes are serialised, and the second operator gets an error.
    with ThreadPoolExecutor() as pool:
        both = list(
            pool.map(lambda _: first.ask_cli("member", "promote", "n8", check=False), range(2))
        )
    assert sorted(done.returncode for done in both) == [0, CANNOT_CREATE], both
    first.ask_cli("member", "remove", "n8")
    assert node.ends() == CONFIG


def put_back(machine, copy):
    """Restores all files of the machine from the copy."""
    for name in ("data", "tls", "config.yml"):
        there = machine.directory / name
        shutil.rmtree(there) if there.is_dir() else there.unlink(missing_ok=True)
        kept = copy / name
        if kept.is_dir():
            shutil.copytree(kept, there)
        elif kept.exists():
            shutil.copy(kept, there)


def copied(machine, place):
    shutil.copytree(
        machine.directory, place, ignore=shutil.ignore_patterns("mount", "*.sock", "log")
    )
    return place


def test_a_cluster_is_created_only_once(machines, tmp_path):
    """one-primary, one-history: this covers a wiped disk, a machine that is rolled back, and a clone."""
    first, second = machines("f1").init("once"), machines("f2")
    never_started = copied(first, tmp_path / "never-started")
    first.start().sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    first.stop()
    alone = copied(first, tmp_path / "alone")
    first.start()
    assert second.join(token(first), first).returncode == 0
    second.start()
    wait_for(lambda: first.members().get("f2") == "voter", 30, "its vote")
    second.sql("app.db", "INSERT INTO t VALUES (2)")

    # Only the node's own configuration still lists it as the single member.
    first.stop()
    shutil.rmtree(first.data)
    first.start()
    first.barrier()
    assert first.sql("app.db", "SELECT x FROM t") == [[1], [2]]
    assert wait_for(lambda: first.is_primary() + second.is_primary(), 15, "a primary") == 1

    first.stop()
    good = copied(first, tmp_path / "good")
    for before in (alone, never_started):
        put_back(first, before)
        first.start(ready=False)
        assert first.ends() == CONFIG
        assert "an old copy" in first.log() and "member remove f1" in first.log()
        assert second.process.poll() is None, "it was not removed, and stays"
        (first.directory / "log").unlink()
    put_back(first, good)
    first.start()
    wait_for(second.is_ready, 30, "both")

    clone = Machine(tmp_path, "f1", PROGRAM)
    put_back(clone, good)
    text = clone.config.read_text().replace(str(first.directory), str(clone.directory))
    text = text.replace(f"127.0.0.1:{first.api_port}", f"127.0.0.1:{clone.api_port}")
    port = first.mesh.rpartition(":")[2]
    clone.config.write_text(text.replace(f"0.0.0.0:{port}", clone.mesh))
    try:
        clone.start(ready=False)
        assert clone.ends() == TRY_AGAIN, clone.log()
        assert f"another process runs as f1, at {first.mesh}" in clone.log()
    finally:
        clone.clear()

    # The node moves to an address that only its own configuration has.
    second.stop()
    before, second.mesh = second.mesh, f"127.0.0.1:{free_port()}"
    text = second.config.read_text().replace(before, second.mesh)
    port = before.rpartition(":")[2]
    second.config.write_text(text.replace(f":{port}", f":{second.mesh.rpartition(':')[2]}"))
    second.start()

    def addresses():
        return {one["name"]: one["address"] for one in first.ask("/members")[1]}

    wait_for(lambda: addresses()["f2"] == second.mesh, 20, "its address")
    wait_for(lambda: not unreachable(first), 20, "the way there")
    for node in (first, second):
        leader = node.ask_cli("switchover", "--to", node.name, check=False)
        assert leader.returncode in (0, UNAVAILABLE), leader
        for each in (first, second):
            each.sql("app.db", "INSERT INTO t VALUES (3)")
    lost = first.ask_cli("member", "address", "f2", "127.0.0.1:1", check=False)
    assert (lost.returncode, "does not answer at" in lost.stderr) == (UNAVAILABLE, True), lost
    assert addresses()["f2"] == second.mesh


def test_a_removed_node_is_locked_out_and_can_rejoin_as_a_new_one(three, machines):
    """nothing-discarded: the node's data is set aside."""
    first = leader_of(three)
    node = next(node for node in three if node is not first)
    rest = [other for other in three if other is not node]
    first.ask_cli("member", "remove", node.name)
    assert node.ends() == CONFIG
    assert node.name not in first.members()
    (aside,) = (node.data / "aside").iterdir()
    assert (aside / "dbs").is_dir() and (aside / "raft").is_dir()
    node.start(ready=False)
    assert node.ends() == CONFIG
    assert "was removed from the cluster" in node.log()
    # It stays out even without the marker file, because the other nodes no longer know it.
    (node.data / "removed").unlink()
    first.sql("app.db", "INSERT INTO t VALUES (5)")
    done = node.join(token(first), *rest, replace=True)
    assert done.returncode == 0, done.stderr
    node.start()
    wait_for(lambda: first.members().get(node.name) == "voter", 30, "its vote")
    node.barrier()
    assert [5] in node.sql("app.db", "SELECT x FROM t")
    numbers = [member["id"] for member in first.ask("/members")[1]]
    assert max(numbers) > 3, "its old number is not used again"


def test_a_node_learns_that_it_was_removed_while_it_was_down(three, machines):
    first = leader_of(three)
    node = machines("n9")
    assert node.join(token(first), first).returncode == 0
    node.start()
    wait_for(lambda: first.members().get("n9") == "voter", 30, "its vote")
    node.stop(signal.SIGKILL)
    first.ask_cli("member", "remove", "n9")
    # The leader tries to notify the node for one second. After that, nobody does.
    removed = time.monotonic()
    wait_for(lambda: time.monotonic() > removed + 1.5, 5)
    node.start(ready=False)
    assert node.ends() == CONFIG
    assert "says that this node was removed from the cluster" in node.log()


def test_a_new_node_replays_old_membership_changes(machines):
    """converges: while it replays the log, a new node sees former members, and does not know the current leader yet."""
    first, second, third = (machines(name) for name in ("o1", "o2", "o3"))
    first.init("old").start()

    def let_in(node, **more):
        assert node.join(token(first), first, **more).returncode == 0
        node.start()
        wait_for(lambda: first.members().get(node.name) == "voter", 30, f"the vote of {node}")

    def fill(node):
        node.sql("app.db", "CREATE TABLE IF NOT EXISTS t(x)", *[FILL] * 10)

    for node in (second, third):
        let_in(node)
        fill(first)
    for node in (third, second):
        leader = leader_of([first, second, third])
        if leader is node:
            first.ask_cli("switchover", "--to", "o1")
        first.ask_cli("member", "remove", node.name)
        assert node.ends() == CONFIG
        fill(first)
        if node is second:
            first.ask_cli("switchover", "--to", "o3")
            wait_for(third.is_primary, 20, "the new one leads")
        let_in(node, replace=True)
        node.barrier()
        assert node.sql("app.db", "SELECT count(*) FROM t") == first.sql(
            "app.db", "SELECT count(*) FROM t"
        )
    assert "is given to two members" not in second.log() + third.log()


def test_a_change_that_would_lose_the_quorum_is_rejected(machines):
    """Neither the last voter nor a voter that the quorum depends on can be removed."""
    first = machines("q1").init("before")
    leaves = first.cli("init", "--cluster", "other", *first.place())
    assert (leaves.returncode, 'q1 of the cluster "before"' in leaves.stderr) == (
        CANNOT_CREATE,
        True,
    )
    key = (first.directory / "tls" / "ca.key").read_text()
    first.cli("init", "--cluster", "other", *first.place(), "--replace", check=True)
    (kept,) = (first.directory / "tls").glob("before-*/ca.key")
    assert (kept.read_text(), kept.stat().st_mode & 0o777) == (key, 0o600)
    first.start()
    # A single node is its own quorum, even some time after its last write.
    age = first.ask("/cluster")[1]["uptime_seconds"]
    wait_for(lambda: first.ask("/cluster")[1]["uptime_seconds"] > age + 1, 10, "two seconds")
    assert first.is_ready() and first.ask("/cluster")[1]["quorum"]["ok"]
    last = first.ask_cli("member", "remove", "q1", check=False)
    assert (last.returncode, "last voter" in last.stderr) == (UNAVAILABLE, True)
    last = first.ask_cli("member", "demote", "q1", check=False)
    assert (last.returncode, "last voter" in last.stderr) == (UNAVAILABLE, True)
    unknown = first.ask_cli("member", "remove", "nobody", check=False)
    assert (unknown.returncode, "no member named" in unknown.stderr) == (NO_INPUT, True)
    bad = first.ask_cli("member", "add", "Not_A_Name", "h:1", check=False)
    assert bad.returncode == UNAVAILABLE, bad.stderr
    others = [machines(name) for name in ("q2", "q3")]
    for node in others:
        assert node.join(token(first), first).returncode == 0
        node.start()
        wait_for(lambda n=node: first.members().get(n.name) == "voter", 30, "its vote")
    others[0].stop(signal.SIGKILL)
    leader = leader_of([first, others[1]])
    gone = wait_for(lambda: unreachable(leader), 10, "the leader to notice")
    kept = leader.ask_cli("member", "remove", "q3" if leader is first else "q1", check=False)
    assert (kept.returncode, "lose its quorum" in kept.stderr) == (UNAVAILABLE, True), kept
    # The dead node can be removed.
    leader.ask_cli("member", "remove", gone[0])
    assert set(leader.members()) == {"q1", "q3"}
    # The leader hands over before it is removed.
    leader.ask_cli("member", "remove", leader.name)
    assert leader.ends() == CONFIG
    left = first if leader is others[1] else others[1]
    wait_for(left.is_primary, 20, "the last one leads")
    assert list(left.members()) == [left.name]
    left.sql("app.db", "CREATE TABLE t(x)")


def unreachable(machine):
    code, members = machine.ask("/members")
    return code == 200 and [one["name"] for one in members if not one["reachable"]]


def test_a_follower_forwards_requests_and_reports_a_missing_leader(three):
    follower = next(node for node in three if not node.is_primary())
    made = json.loads(follower.ask_cli("token", "create", "--json").stdout)
    assert made["state"] == "token" and made["token"].startswith("lfs1.")
    assert states(leader_of(three))[made["id"]] == "unused"
    assert made["token"] not in json.dumps(follower.answer("token", "list"))
    stopped = [node for node in three if node is not follower]
    for node in stopped:
        node.stop(signal.SIGKILL)
    wait_for(lambda: follower.ask("/cluster")[1]["leader"] is None, 20, "no leader")
    done = follower.ask_cli("token", "create", check=False)
    assert (done.returncode, "no leader" in done.stderr) == (TRY_AGAIN, True), done.stderr
    for node in stopped:
        node.start(ready=False)
    wait_for(lambda: all(node.is_ready() for node in three), 30, "all of them")
