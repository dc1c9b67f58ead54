"""A rolling upgrade from the release before, under load.

LITEFS_PY_EARLIER=/path/to/that/litefs-py    `make torture PART=upgrade` builds it from history
LITEFS_PY_REFUSED=/path/to/litefs-py-0.4.0   and this one too
"""

import json
import os
import shutil
import signal
import sqlite3
import time
from contextlib import ExitStack, closing

import pytest

from harness import LONG, PROGRAM, DevCluster, Machine, Writer, run, taken_down, wait_for
from harness.backups import Target, back_up, moment
from harness.event_stream import Receiver
from harness.guards import LONG_LEASE, Guard, check_counts, status_of, wait_for_state
from harness.machine import token
from harness.witness import Witness, wait_until_vote_is_free, witness_of

EARLIER = os.environ.get("LITEFS_PY_EARLIER")
REFUSED = os.environ.get("LITEFS_PY_REFUSED")
APPROVALS = {"shop": {"revision": 1, "definition": None}}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not EARLIER, reason="needs LITEFS_PY_EARLIER (make torture PART=upgrade)"),
]


@pytest.fixture
def nodes(tmp_path):
    """Three running nodes of the release before."""
    cluster = DevCluster(tmp_path / "dev", program=EARLIER)
    try:
        made = [Machine.of(node, EARLIER) for node in cluster.start().nodes]
        cluster.stop()
        with taken_down(made):
            start_all(made)
            yield made
        assert not cluster.leftovers()
    finally:
        cluster.clear()


def start_all(nodes):
    for node in nodes:
        node.spawn()
    wait_for(lambda: all(node.serves() for node in nodes), 60, "all nodes")


def status(node):
    return node.by_socket("/cluster")[1]


def backup_setting(node, key):
    return node.by_socket("/config")[1]["running"]["backup"][key]


def set_up_with_the_release_before(node, target):
    """A backup, and an approval as root hands it in."""
    node.ask_cli("config", "set", "backup.drill_interval", "0s")
    node.ask_cli("config", "set", "backup.targets", target.url)
    request = {"name": "shop", "approval": APPROVALS["shop"]}
    (node.data / "approval-request-1").write_text(json.dumps(request))
    assert node.by_socket("/approvals") == (200, APPROVALS)


def lead_and_back_up(node):
    """The backup would refuse a leader that lacks the claim of the last one."""
    node.take_lead()
    node.sql("app.db", f"INSERT INTO log VALUES ('by {node}', 1)")
    back_up(node)
    assert node.by_socket("/approvals") == (200, APPROVALS)


def wait_until_raised(nodes):
    def has_finished(node):
        """The format of the data directory is 2 for version 5, and rises with it."""
        told, identity = status(node), json.loads((node.data / "identity").read_text())
        return not told["unfinished_upgrade"] and identity["format"] == told["cluster_version"] - 3

    wait_for(lambda: all(map(has_finished, nodes)), LONG, "the newest version")


def store_the_state(node):
    """Makes the node write its state file, which the release before then has to read."""
    file, began = node.data / "raft" / "state", time.time()
    node.ask_cli("config", "set", "raft.log_purge_bytes", "1MiB")

    def is_written():
        node.sql("ballast.db", "CREATE TABLE IF NOT EXISTS t(x)")
        node.sql("ballast.db", "INSERT INTO t VALUES (randomblob(500000))")
        return file.exists() and file.stat().st_mtime > began

    wait_for(is_written, LONG, "the state file")
    node.ask_cli("config", "set", "raft.log_purge_bytes", "null")


def test_a_rolling_upgrade_and_the_way_back_lose_nothing(nodes, tmp_path):
    n1, n2, n3 = nodes
    target = Target.in_directory(tmp_path / "backup")
    guards = {node: Guard(node, "web", *LONG_LEASE, program=EARLIER) for node in nodes}
    answers = []

    def count_on(holder):
        if wait_for_state(holder, "web", "running")["node"] != holder.name:
            wait_for(lambda: holder.name in status_of(holder, "web")["standbys"], LONG, holder)
            holder.ask_cli("app", "move", "web", "--to", holder.name)
        for node, guard in guards.items():
            wait_for_state(node, "web", "running", node=holder.name)
            answers.append(guard.get("/count"))
            assert (answers[-1]["node"], answers[-1].get("count")) == (holder.name, len(answers))

    def install(node, program):
        """The node leads and runs the application before, and afterwards again."""
        other = nodes[nodes.index(node) - 1]
        other.ask_cli("member", "can-stop", node.name, "--wait")
        who = f"while {len(answers)}"
        writer = Writer(other.db("app.db"), who.replace(" ", "-"), tmp_path / who, pause=0.02)
        wait_for(lambda: len(writer.acknowledged()) > 5, LONG, "rows")
        assert guards[node].stop() == 0
        assert node.stop() == 0
        (other.mount / who).write_bytes(large := os.urandom(3 << 20))
        node.program = guards[node].program = program
        node.start()
        guards[node].start()
        back = time.time()
        wait_for(lambda: writer.after(back) > 5, LONG, "rows after the restart")
        writer.stop()
        assert not writer.failures()
        for leader in (other, node):
            count_on(leader)
            lead_and_back_up(leader)
        rows = node.sql("app.db", f"SELECT k FROM log WHERE who = '{writer.who}'")
        assert writer.acknowledged() <= {k for (k,) in rows}
        assert (node.mount / who).read_bytes() == large

    with ExitStack() as stack:
        receiver = stack.enter_context(Receiver(nodes))
        set_up_with_the_release_before(n1, target)
        n1.sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")
        for guard in guards.values():
            stack.callback(guard.stop)
            guard.start()

        install(n1, PROGRAM)
        n1.ask_cli("config", "set", "backup.keep", "8d")
        assert backup_setting(n3, "keep") == "192h"
        n3.ask_cli("config", "set", "backup.exclude", "ballast.db")
        assert backup_setting(n1, "exclude") == ["ballast.db"]
        install(n2, PROGRAM)
        assert "unfinished: n3 runs the release before" in n2.ask_cli("status").stdout
        store_the_state(n1)
        install(n1, EARLIER)
        install(n3, PROGRAM)
        # The last upgrade must not undo a later change on one node.
        n2.ask_cli("config", "set", "backup.exclude", "null", "--local")
        install(n1, PROGRAM)

        wait_until_raised(nodes)
        n1.ask_cli("config", "set", "backup.keep", "9d")
        assert [backup_setting(node, "keep") for node in nodes] == ["216h"] * 3
        assert [len(backup_setting(node, "exclude")) for node in nodes] == [1, 0, 1]
        lead_and_back_up(n2)
        for node in nodes:
            node.barrier()
            check_counts(node, "web", answers)
            assert node.content("app.db") == n2.content("app.db")
        assert not receiver.problems({"app.db": n2.position("app.db")})
        restored = target.restore("app.db", tmp_path / "restored.db")
        assert restored["position"] == n2.position("app.db")


def test_the_release_before_is_refused_once_the_version_is_raised(nodes, tmp_path):
    n1, n2, n3 = nodes
    n1.sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")
    for node in nodes:
        assert node.stop() == 0
        node.program = PROGRAM
    start_all([n1, n2])
    assert status(n1)["unfinished_upgrade"] == ["n3 does not answer; start it, or remove it"]
    n3.start()
    wait_until_raised(nodes)

    joined = Machine(tmp_path, "n4", EARLIER).join(token(n1), status(n1)["members"][0]["address"])
    assert joined.returncode and "version has been raised; upgrade it" in joined.stderr
    assert len(n1.members()) == 3

    assert n3.stop() == 0
    n3.spawn(EARLIER)
    assert n3.ends() != 0 and "upgrade the node" in n3.log()
    assert n3.start().sql("app.db", "SELECT count(*) FROM log") == [[0]]

    assert n3.stop() == 0
    shutil.rmtree(n3.data)
    n3.spawn(EARLIER)
    wait_for(lambda: "raised; upgrade it" in str(status(n1)["unfinished_upgrade"]), LONG, "why")
    n3.wait_for_log("release is too old for it")
    assert not n3.is_ready()


def test_a_new_kind_of_receiver_waits_for_the_end_of_the_upgrade(nodes):
    upgraded = nodes[0]
    assert upgraded.stop() == 0
    upgraded.program = PROGRAM
    upgraded.start()
    refused = upgraded.ask_cli("config", "set", "notify", "[{gotify: /run/url}]", check=False)
    assert refused.returncode and "this kind of receiver" in refused.stderr
    upgraded.ask_cli("config", "set", "notify", "[{ntfy: /run/url}]")
    wait_for(lambda: not status(upgraded)["config_differences"], LONG, "the same settings")


@pytest.mark.skipif(not REFUSED, reason="needs LITEFS_PY_REFUSED (make torture PART=upgrade)")
def test_a_release_before_the_one_before_is_refused(nodes, tmp_path):
    n1, n2, n3 = nodes
    n1.sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")
    for node in nodes:
        assert node.stop() == 0
        node.program = PROGRAM
    start_all(nodes)
    wait_until_raised(nodes)

    joined = Machine(tmp_path, "n4", REFUSED).join(token(n1), status(n1)["members"][0]["address"])
    assert joined.returncode and "runs a release before 0.5.0" in joined.stderr
    assert len(n1.members()) == 3

    assert n3.stop() == 0
    n3.spawn(REFUSED)
    assert n3.ends() != 0 and "upgrade the node" in n3.log()
    assert n3.start().sql("app.db", "SELECT count(*) FROM log") == [[0]]

    assert n3.stop() == 0
    shutil.rmtree(n3.data)
    n3.spawn(REFUSED)
    wait_for(lambda: "before 0.5.0" in str(status(n2)["unfinished_upgrade"]), LONG, "why")
    n3.wait_for_log("another version of the protocol")
    assert not n3.is_ready()


def test_what_one_node_did_with_the_vote_of_the_witness_survives_the_upgrade(tmp_path):
    n1, n2 = pair = [Machine(tmp_path, name, EARLIER) for name in ("n1", "n2")]
    target = Target.in_directory(tmp_path / "backup")

    def lose(node, survivor):
        wait_until_vote_is_free(pair)
        node.stop(signal.SIGKILL)
        wait_for(lambda: witness_of(survivor).get("works_alone"), LONG, "the loan")
        wait_for(survivor.is_primary, LONG, "the lead")

    with Witness(tmp_path / "witness", EARLIER) as witness, taken_down(pair):
        n2.become_member(n1.init().start())
        witness.add_to(n1)
        n1.sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")
        lose(n2, n1)
        set_up_with_the_release_before(n1, target)
        lead_and_back_up(n1)

        # Both releases work alone, and each finds the claims of the other.
        n2.program = PROGRAM
        n2.start()
        lose(n1, n2)
        lead_and_back_up(n2)
        witness.stop()
        witness.program = PROGRAM
        witness.start()
        n1.start()
        lose(n2, n1)
        lead_and_back_up(n1)

        # The last node is upgraded before it has returned the vote.
        n1.ask_cli("config", "set", "backup.keep", "9d")
        assert n1.stop() == 0
        n1.program = PROGRAM
        start_all(pair)
        wait_until_raised(pair)
        lose(n1, n2)
        lead_and_back_up(n2)
        assert backup_setting(n2, "keep") == "216h"
        assert n2.sql("app.db", "SELECT count(*) FROM log") == [[4]]


def test_leaders_of_both_releases_take_turns_on_one_backup(nodes, tmp_path):
    """Each release restores what the other has written, also its named restore points."""
    new, old, _ = nodes
    target, states = Target.in_directory(tmp_path / "backup"), []
    set_up_with_the_release_before(old, target)
    old.sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")

    def upgrade(node):
        assert node.stop() == 0
        node.program = PROGRAM
        node.start()

    def check(*programs):
        for program in programs:
            run(program, "backup", "drill", "--from", target.url)
            for count, (at, large) in enumerate(states, 1):
                copy = tmp_path / "copy"
                run(program, "restore", ".", copy, "--at", at, "--from", target.url)
                assert (copy / "large").read_bytes() == large
                with closing(sqlite3.connect(copy / "app.db")) as database:
                    assert database.execute("SELECT count(*) FROM log").fetchone() == (count,)
                shutil.rmtree(copy)

    upgrade(new)
    for leader in (old, new, old, new):
        (leader.mount / "large").write_bytes(large := os.urandom(200_000))
        lead_and_back_up(leader)
        states.append((moment(), large))
        leader.ask_cli("backup", "keep", f"round-{len(states)}")
    check(PROGRAM, EARLIER)
    for node in nodes[1:]:
        upgrade(node)
    wait_until_raised(nodes)
    old.ask_cli("backup", "keep", "upgraded")
    check(PROGRAM)
    kept = run(PROGRAM, "backup", "list", "--kept", "--from", target.url).stdout
    assert all(name in kept for name in ("round-1", "round-2", "upgraded"))
