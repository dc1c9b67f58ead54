"""A cluster with two versions, and a rolling upgrade between them under load.

LITEFS_PY_EARLIER=/path/to/an/earlier/litefs-py    `make torture PART=upgrade` builds it from history
"""

import json
import os
import signal
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness import LONG, PROGRAM, DevCluster, Machine, Writer, run, taken_down, wait_for
from harness.backups import Target, back_up, configure, refusal
from harness.guards import LONG_LEASE, Guard, check_counts, status_of, wait_for_state
from harness.machine import leader_of
from harness.witness import Witness, witness_of

EARLIER = os.environ.get("LITEFS_PY_EARLIER")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not EARLIER, reason="needs LITEFS_PY_EARLIER (make torture PART=upgrade)"),
]


def has_applications(program):
    return not run(program, "run", "--help", check=False).returncode


before_applications = pytest.mark.skipif(
    bool(EARLIER) and has_applications(EARLIER), reason="make torture PART=upgrade runs this"
)
since_applications = pytest.mark.skipif(
    bool(EARLIER) and not has_applications(EARLIER),
    reason="make torture PART=upgrade-previous runs this",
)


def has_witness(program):
    return not run(program, "witness", "--help", check=False).returncode


before_witness = pytest.mark.skipif(
    bool(EARLIER) and has_witness(EARLIER), reason="make torture PART=upgrade runs this"
)
with_witness = pytest.mark.skipif(
    bool(EARLIER) and not has_witness(EARLIER),
    reason="make torture PART=upgrade-previous runs this",
)


class Upgraded(Machine):
    """A node whose program changes."""

    def run(self, program):
        self.start(program=program)

    def end(self):
        assert self.stop() == 0


@pytest.fixture
def nodes(tmp_path):
    """Three nodes as the earlier version sets them up and runs them."""
    cluster, made = DevCluster(tmp_path / "dev", program=EARLIER), []
    try:
        made += [Upgraded.of(node) for node in cluster.start().nodes]
        cluster.stop()
        yield made
        for node in made:
            if node.is_alive():
                node.end()
        assert not cluster.leftovers()
    finally:
        for node in made:
            if node.is_alive():
                node.process.kill()
        cluster.clear()


def start_all(nodes, program):
    for node in nodes:
        node.spawn(program)
    wait_for(lambda: all(node.is_ready() for node in nodes), 60, "all nodes")


def make_leader(node, through):
    switch = [PROGRAM, "switchover", "--to", node.name, "--config", through.config]
    wait_for(lambda: node.is_primary() or not run(*switch, check=False), 60, node)


def test_a_rolling_upgrade_loses_nothing_and_fails_no_statement_elsewhere(nodes, tmp_path):
    """A downgrade by one version works too, as long as no new feature was used."""
    start_all(nodes, EARLIER)
    nodes[0].sql("app.db", "CREATE TABLE log(who TEXT, k INTEGER)")
    nodes[1].barrier()
    for programs in (PROGRAM, Path(EARLIER), PROGRAM):
        for node in nodes:
            other = next(one for one in nodes if one is not node)
            writer = Writer(
                other.db("app.db"), f"{programs.parent}-{node}", tmp_path / f"{time.time()}"
            )
            wait_for(lambda w=writer: len(w.acknowledged()) > 10, 20, "rows")
            node.end()
            node.run(programs)
            back = time.time()
            wait_for(lambda w=writer, t=back: w.after(t) > 10, 20, "rows with both versions")
            writer.stop()
            assert not writer.failures(), writer.failures()
            # Each version shows all rows, and takes over the leadership from the other.
            node.barrier()
            code, _ = node.ask("/readiness")
            assert code == 200
            rows = {
                k for (k,) in node.sql("app.db", f"SELECT k FROM log WHERE who = '{writer.who}'")
            }
            assert writer.acknowledged() <= rows
            node.sql("app.db", f"INSERT INTO log VALUES ('by {node}', 1)")
    contents = set()
    for node in nodes:
        node.barrier()
        contents.add(json.dumps(node.content("app.db")))
    assert len(contents) == 1


def upgrade_and_downgrade(nodes):
    """The steps, each as a node and its next program."""
    return [(node, program) for program in (PROGRAM, Path(EARLIER)) for node in nodes]


@since_applications
def test_both_versions_share_their_health_and_the_settings(nodes, tmp_path):
    """Version 0.2.0 reports no condition, so nothing is known to be safe beside it."""
    start_all(nodes, EARLIER)
    reports = not run(EARLIER, "member", "can-stop", "--help", check=False).returncode
    new, old, _ = nodes
    # An empty backup is not known to work.
    old.sql("app.db", "CREATE TABLE t(x)")
    new.end()
    new.run(PROGRAM)
    for setter, other in ((new, old), (old, new)):
        url = Target.in_directory(tmp_path / f"backup-{setter.name}").url
        program = PROGRAM if setter is new else EARLIER
        targets = json.dumps([{"url": url}])
        run(program, "config", "set", "backup.targets", targets, "--config", setter.config)
        make_leader(other, new)
        wait_for(lambda: back_up(setter, check=False).returncode == 0, LONG, "a backup")  # noqa: B023
        assert [target["url"] for target in other.ask("/cluster")[1]["backups"]] == [url]

    def wait_for_level(node, level):
        wait_for(lambda: node.ask("/cluster")[1]["safety"]["level"] == level, LONG, level)

    wait_for_level(new, "safe" if reports else "unknown")
    for asked in (new, old) if reports else ():
        wait_for_level(asked, "safe")
        assert all(member["disk"] for member in asked.ask("/members")[1])
        assert all(node["report"] for node in asked.ask("/nodes")[1])
        for node in (new, old):
            asked.ask_cli("member", "can-stop", node.name, "--wipe", "--wait")


@since_applications
def test_an_application_moves_between_the_versions(nodes):
    """one-instance: each version takes the application over from the other, and forwards clients to it."""
    start_all(nodes, EARLIER)
    guards = {node: Guard(node, "web", *LONG_LEASE, program=EARLIER) for node in nodes}
    answers = []

    def move_to(holder):
        """A leader of 0.3.0 or earlier refuses a listed standby until its node has caught up. Later ones wait."""
        move = [guards[holder].program, "app", "move", "web", "--to", holder.name]
        moved = run(*move, "--config", holder.config, deadline=90, check=False)
        if "no guard is ready" in moved.stderr and guards[leader_of(nodes)].program != PROGRAM:
            return False
        assert moved.returncode == 0, moved.stderr
        return True

    def count_on(holder):
        if wait_for_state(holder, "web", "running")["node"] != holder.name:
            wait_for(lambda: holder.name in status_of(holder, "web")["standbys"], LONG, holder)
            wait_for(lambda: move_to(holder), LONG, f"the move to {holder}")
        for node, guard in guards.items():
            wait_for_state(node, "web", "running", node=holder.name)
            answers.append(guard.get("/count"))
            assert (answers[-1]["node"], answers[-1].get("count")) == (holder.name, len(answers))

    with ExitStack() as stack:
        for guard in guards.values():
            stack.callback(guard.stop)
            guard.start()
        for node, program in upgrade_and_downgrade(nodes):
            count_on(nodes[nodes.index(node) - 1])
            assert guards[node].stop() == 0
            node.end()
            node.run(program)
            guards[node].program = program
            guards[node].start()
            count_on(node)
        for node in nodes:
            check_counts(node, "web", answers)


@since_applications
def test_both_versions_share_large_files_and_continue_one_backup(nodes, tmp_path):
    start_all(nodes, EARLIER)
    target, expected = Target.in_directory(tmp_path / "backup"), tmp_path / "expected"
    configure(nodes, targets=[target.settings])
    expected.mkdir()
    run("mkdir", nodes[0].mount / "uploads")

    def upload(node, name):
        (expected / name).write_bytes(os.urandom(3 << 20))
        node.barrier()
        run("cp", expected / name, node.mount / "uploads")

    for step, (node, program) in enumerate(upgrade_and_downgrade(nodes)):
        node.end()
        upload(nodes[nodes.index(node) - 1], f"missed-{step}")
        node.run(program)
        make_leader(node, node)
        upload(node, f"own-{step}")
        for reader in nodes:
            reader.barrier()
            run("diff", "-r", expected, reader.mount / "uploads")
        back_up(node)
        for name, restorer in (("new", PROGRAM), ("old", EARLIER)):
            restored = tmp_path / f"restored-{step}-{name}"
            run(restorer, "restore", "uploads", restored, "--from", target.url)
            run("diff", "-r", expected, restored)


def test_the_earlier_version_lists_a_token_of_the_new_one(nodes):
    new, old, _ = nodes
    start_all(nodes, EARLIER)
    new.end()
    new.run(PROGRAM)
    token = run(PROGRAM, "token", "create", "--config", new.config).stdout
    token_id = token.split(".")[-2]
    old.barrier()
    assert token_id in run(EARLIER, "token", "list", "--config", old.config).stdout


@before_applications
def test_files_wait_until_all_nodes_are_upgraded(nodes):
    """The earlier version could not read its log any more."""
    first, *others = nodes
    start_all(nodes, EARLIER)
    first.end()
    first.config.write_text(first.config.read_text().replace("mount:\n", "mount:\n  files: true\n"))
    first.run(PROGRAM)
    for node in others:
        assert "not permitted" in run("mkdir", first.mount / "folder", check=False).stderr
        node.end()
        node.run(PROGRAM)
    assert "runs a version without mount.files" in first.log()
    run("mkdir", first.mount / "folder")


@before_applications
def test_no_application_starts_while_a_member_is_too_old(nodes):
    *newer, older = nodes
    older.spawn(EARLIER)
    start_all(newer, PROGRAM)
    wait_for(older.is_ready, 60, older)
    has_files = "files: true" in older.config.read_text()
    for node in newer:
        assert ("upgrade" if has_files else "mount.files") in Guard(node, "web").refusal()
    assert "upgrade all members" in Guard(older, "web").refusal()
    assert not any(status_of(node, "web") for node in newer)


@before_witness
def test_no_witness_is_added_while_a_member_is_too_old(nodes, tmp_path):
    *newer, older = nodes
    older.spawn(EARLIER)
    start_all(newer, PROGRAM)
    wait_for(older.is_ready, 60, older)
    with Witness(tmp_path / "witness", PROGRAM) as witness:
        for leader in (older, newer[0]):
            make_leader(leader, newer[0])
            assert "upgrade" in refusal(witness.add_to(newer[1], check=False))
    assert not any(map(witness_of, newer))


@with_witness
@pytest.mark.parametrize("is_witness_upgraded", [False, True])
def test_either_version_borrows_the_vote_of_either_witness(tmp_path, is_witness_upgraded):
    old, new = pair = [Machine(tmp_path, "n1", EARLIER), Machine(tmp_path, "n2", PROGRAM)]
    program = PROGRAM if is_witness_upgraded else EARLIER
    with Witness(tmp_path / "witness", program) as witness, taken_down(pair):
        new.become_member(old.init().start())
        witness.add_to(old)
        old.sql("app.db", "CREATE TABLE t(x)")
        for failed, survivor in (pair, reversed(pair)):
            survivor.ask_cli("member", "can-stop", failed.name, "--wait")
            failed.stop(signal.SIGKILL)
            survivor.sql("app.db", "INSERT INTO t VALUES (1)")
            failed.start()
        old.ask_cli("member", "can-stop", new.name, "--wait")
        assert old.sql("app.db", "SELECT count(*) FROM t") == [[2]]
        is_outdated = run(program, "--version").stdout.split()[1] == "0.3.0"
        assert bool(witness_of(new)["warning"]) == is_outdated
