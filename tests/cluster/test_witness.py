"""Two nodes and a witness (docs/install/witness.md). src/raft/tests/witness.rs has the schedules of the single rules."""

import json
import os
import re
import shutil
import signal
from contextlib import contextmanager
from functools import partial

from harness import LOG_SCHEMA, LONG, PROGRAM, Machine, run, taken_down, token, wait_for
from harness.backups import Target, back_up, backing_up, configure, refusal
from harness.exit_codes import DATA, TRY_AGAIN, UNAVAILABLE
from harness.processes import free_port
from harness.small_disk import SmallDisk
from harness.witness import Witness, witness_of

LARGE_BYTES = 5 << 20


def can_stop(asked, node, *options):
    command = ["member", "can-stop", node.name, *options, "--config", asked.config]
    return run(PROGRAM, *command, check=False, deadline=4 * LONG).returncode


def wait_until_it_may_go(asked, node):
    assert can_stop(asked, node, "--wipe", "--wait") == 0


def problems(node):
    found = node.ask("/cluster")[1]["safety"]["problems"]
    return "\n".join("{text}; {next_step}".format(**one) for one in found)


def write_large_file(node, name):
    """Another process writes, so that the test's deadline holds. Returns the content."""
    source = node.directory / name
    source.write_bytes(os.urandom(LARGE_BYTES))
    run("cp", source, node.mount / name)
    return source.read_bytes()


def test_either_node_of_a_dev_cluster_may_fail(make_cluster, tmp_path):
    """no-lost-ack, converges: the leader fails first, and then the node that has worked alone."""
    cluster, target = make_cluster(nodes=2, witness=True), Target.in_directory(tmp_path / "backup")
    cluster.create("app.db", *LOG_SCHEMA)
    pair, writers = [cluster.leader(), *cluster.followers()], []
    with backing_up(cluster.nodes, target):
        for failed, survivor in (pair, reversed(pair)):
            wait_until_it_may_go(survivor, failed)
            with cluster.writing("app.db", survivor) as (writer,):
                cluster.kill(failed)
                content = write_large_file(survivor, f"large-{survivor.name}")
                before = len(writer.acknowledged())
                wait_for(lambda: len(writer.acknowledged()) > before + 5, LONG, "more rows")  # noqa: B023
            writers.append(writer)
            assert f"{survivor.name} works alone" in problems(survivor)
            gauges = re.findall(r"(?m)^litefs_py_witness_(\w+)\S+ 1$", survivor.ask("/metrics")[1])
            assert gauges == ["usable", "one_copy"]
            assert can_stop(survivor, survivor) == TRY_AGAIN
            wait_for(lambda: back_up(survivor, check=False).returncode == 0, LONG, "a backup")  # noqa: B023
            cluster.restart(failed)
            wait_until_it_may_go(failed, survivor)
            assert (failed.mount / f"large-{survivor.name}").read_bytes() == content
        count = cluster.check_log("app.db", writers)
        target.restore("app.db", tmp_path / "restored.db")
        assert (
            run("sqlite3", tmp_path / "restored.db", "SELECT n FROM counter").stdout == f"{count}\n"
        )
    wait_for(lambda: not witness_of(pair[0])["has_one_copy"], LONG, "two copies")

    os.kill(
        json.loads((cluster.directory / "ready.json").read_text())["witness"]["pid"], signal.SIGKILL
    )
    wait_for(lambda: "cannot borrow a vote" in problems(pair[0]), LONG, "the witness's absence")
    assert can_stop(*pair) == TRY_AGAIN
    cluster.command("dev", "--dir", cluster.directory, "restart", "witness")
    wait_until_it_may_go(*pair)


@contextmanager
def two_nodes(directory, prepare=lambda second: None):
    """Yields two nodes, a machine that is no member yet, and the witness."""
    machines = [Machine(directory, name, PROGRAM) for name in ("n1", "n2", "n3")]
    with Witness(directory / "witness", PROGRAM) as witness, taken_down(machines):
        first, second, _ = machines
        prepare(second)
        first.init().start()
        assert "the cluster has 1" in witness.add_to(first).stdout
        second.become_member(first)
        wait_for(lambda: witness_of(second).get("votes"), LONG, "the witness's vote")
        first.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
        wait_until_it_may_go(first, second)
        yield *machines, witness


def test_a_stale_node_waits_for_the_holder_or_for_a_recovery(tmp_path):
    with two_nodes(tmp_path) as (holder, stale, _, witness):
        # The commit mark of the first row reaches the log with this entry, and otherwise after `COMMITTED_MARK_DELAY`.
        stale.sql("app.db", "CREATE TABLE later(x)")
        stale.stop(signal.SIGKILL)
        holder.sql("app.db", "INSERT INTO t VALUES (2)")
        recover = ["recover", "--i-accept-data-loss", "--config", stale.config]
        alive = stale.cli(*recover)
        assert alive.returncode == UNAVAILABLE and "witness's vote" in alive.stderr, alive
        holder.stop(signal.SIGKILL)

        stale.start(ready=False)
        wait_for(lambda: witness_of(stale).get("holder") == "n1", LONG, "the record")
        assert "accept the loss with litefs-py recover" in problems(stale)
        assert stale.cli_sqlite("app.db", "SELECT x FROM t").stdout == "1\n"
        assert "locked" in stale.cli_sqlite("app.db", "INSERT INTO t VALUES (3)").stderr

        stale.stop()
        assert "The other node has to be off" in stale.cli(*recover, check=True).stdout
        kept = stale.start().sql(
            "app.db", "INSERT INTO later VALUES (4)", "SELECT x FROM t UNION SELECT x FROM later"
        )
        assert kept == [[1], [4]]
        assert witness_of(stale) == {}
        # The former holder must not go on with the old history.
        assert json.loads((witness.data / "witness.json").read_text())["record"]["voter"] is None
        witness.add_to(stale)


def test_a_witness_that_cannot_write_is_noticed_moved_and_replaced_during_an_outage(tmp_path):
    """`can-stop` refuses while the witness cannot write. The holder is killed right after each change, and can write
    again only if it finds its witness."""
    with two_nodes(tmp_path) as (holder, absent, _, witness):
        with witness.unable_to_write():
            refused = holder.ask_cli("member", "can-stop", absent.name, check=False)
            assert "the witness cannot write" in refused.stdout + refused.stderr, refused
        wait_until_it_may_go(holder, absent)
        absent.stop(signal.SIGKILL)
        holder.sql("app.db", "INSERT INTO t VALUES (2)")

        for is_emptied in (False, True):
            witness.stop()
            if is_emptied:
                shutil.rmtree(witness.data)
                wait_for(lambda: "a restart of" in problems(holder), LONG, "the warning")
            witness.address = f"127.0.0.1:{free_port()}"
            assert witness.start().add_to(holder).stdout.endswith("was added\n")
            holder.stop(signal.SIGKILL)
            holder.start().sql("app.db", "INSERT INTO t VALUES (3)")

        absent.start()
        wait_until_it_may_go(absent, holder)
        holder.stop(signal.SIGKILL)
        assert absent.sql("app.db", "INSERT INTO t VALUES (4)", "SELECT count(*) FROM t") == [[5]]


def give_small_disk(disks, machine):
    disks.append(SmallDisk(machine.directory / "disk", 256))
    machine.data = disks[-1].data


def test_a_full_disk_of_one_node_does_not_stop_small_files_on_the_other(tmp_path):
    """route-around: the files take more than the room that is left, so the writer ends up working alone."""
    disks = []
    with two_nodes(tmp_path, partial(give_small_disk, disks)) as (writer, full, _, _):
        disks[0].fill(free_share=0.02)
        wait_for(lambda: "has less than" in problems(writer), LONG, "the report of the full disk")
        script = 'mkdir "$0" && for n in $(seq 200); do head -c 50000 /dev/urandom > "$0/$n"; done'
        run("sh", "-ec", script, writer.mount / "small", deadline=2 * LONG)
        writer.wait_for_log("works alone")
        full.stop(signal.SIGKILL)
        disks[0].free()
        full.start()
        wait_until_it_may_go(full, writer)
        full.barrier()
        run("diff", "-r", writer.mount / "small", full.mount / "small")


def test_a_node_whose_disk_is_full_leaves_the_vote_to_its_partner(tmp_path):
    """A node with a full disk does not borrow the witness's vote, so its partner can work alone when it returns."""
    disks = []
    with two_nodes(tmp_path, partial(give_small_disk, disks)) as (intact, full, _, _):
        disks[0].fill(free_share=0.02)
        intact.stop()
        full.wait_for_log("it is full; make room")
        full.stop(signal.SIGKILL)
        intact.start().sql("app.db", "INSERT INTO t VALUES (2)")


def test_blocks_that_only_the_absent_node_has_are_not_lost(tmp_path):
    """A block that only the absent node has is not reported as lost, and is readable again when that node returns."""
    disks = []
    with two_nodes(tmp_path, partial(give_small_disk, disks)) as (first, second, _, _):
        second.stop()
        content = write_large_file(first, "large")
        disks[0].fill()
        second.start()
        wait_for(lambda: "some large files have one copy" in problems(first), LONG, "the return")
        wait_for(lambda: witness_of(second)["holder"] is None, LONG, "the return")
        first.stop(signal.SIGKILL)
        disks[0].free()
        second.sql("app.db", "INSERT INTO t VALUES (2)")
        assert run("cat", second.mount / "large", check=False).returncode
        wait_for(lambda: ": large; start what is down" in problems(second), LONG, "the file's name")
        assert second.ask("/cluster")[1]["blocks"]["lost_bytes"] == 0
        first.start()
        wait_until_it_may_go(second, first)
        assert (second.mount / "large").read_bytes() == content


def test_a_file_that_only_a_dead_node_has_stops_neither_the_backup_nor_its_replacement(tmp_path):
    """nothing-discarded: the file returns if the dead node's disk does."""
    disks, target = [], Target.in_directory(tmp_path / "backup")
    with two_nodes(tmp_path, partial(give_small_disk, disks)) as (dead, second, third, _):
        second.stop()
        content = write_large_file(dead, "video")
        disks[0].fill()
        second.start()
        wait_for(lambda: "some large files have one copy" in problems(dead), LONG, "the return")
        wait_for(lambda: witness_of(second)["holder"] is None, LONG, "the return")
        dead.stop(signal.SIGKILL)
        disks[0].free()
        second.sql("app.db", "INSERT INTO t VALUES (2)")
        invoice = write_large_file(second, "invoice")
        configure([second], targets=[target.settings], drill_interval="0s")
        wait_for(lambda: ": video; start what is down" in problems(second), LONG, "the file's name")

        incomplete = back_up(second, check=False)
        assert incomplete.returncode == DATA and "video" in incomplete.stderr, incomplete
        target.restore("invoice", tmp_path / "invoice")
        assert (tmp_path / "invoice").read_bytes() == invoice

        second.ask_cli("member", "remove", "n1")
        wait_for(lambda: list(second.members()) == ["n2"], 2 * LONG, "the removal")
        wait_for(lambda: "are lost: video;" in problems(second), LONG, "the loss")
        third.become_member(second)

        dead.join(token(second), second, check=True, replace=True)
        dead.start()
        wait_for(
            lambda: "video" not in problems(second), 2 * LONG, "the blocks that were set aside"
        )
        assert (second.mount / "video").read_bytes() == content


def stored_state(witness):
    """The floor is left out, because it follows the log of the witness's own cluster at any time."""
    state = json.loads((witness.data / "witness.json").read_text())
    del state["record"]["floor"]
    return state


def test_the_witness_and_the_nodes_can_be_replaced_and_bad_input_changes_nothing(tmp_path):
    with two_nodes(tmp_path) as (first, second, third, witness):
        old_token, state = witness.token, stored_state(witness)
        third.init("other").start()
        for given, said in (
            (old_token, "belongs to another cluster, named test"),
            (old_token[:-32] + "0" * 32, "refuses the token's secret"),
            (old_token[:-1], "cut short"),
            (token(first), "not a witness's token"),
        ):
            assert said in refusal(witness.add_to(third, given, check=False))
        assert witness_of(third) == {}
        assert stored_state(witness) == state
        third.stop()

        assert witness.stop() == 0
        shutil.rmtree(witness.data)
        witness.start()
        wait_for(lambda: "emptied" in problems(first), LONG, "the report of the emptied witness")
        assert "emptied" in refusal(witness.add_to(second, old_token, check=False))
        assert "remove-witness first" in refusal(witness.add_to(second, check=False))
        second.ask_cli("member", "remove-witness")
        assert can_stop(first, second) == UNAVAILABLE
        assert witness.add_to(second).stdout == f"the witness at {witness.address} was added\n"

        wait_until_it_may_go(first, second)
        second.stop(signal.SIGKILL)
        first.sql("app.db", "INSERT INTO t VALUES (2)")
        assert "lose its quorum" in refusal(first.ask_cli("member", "remove-witness", check=False))
        first.ask_cli("member", "remove", "n2")
        wait_for(lambda: list(first.members()) == ["n1"], LONG, "the removal")
        third.join(token(first), first, check=True, replace=True)
        third.start()
        wait_for(lambda: witness_of(third).get("votes"), LONG, "the witness's vote")
        wait_until_it_may_go(third, first)
        first.stop(signal.SIGKILL)
        assert third.sql("app.db", "INSERT INTO t VALUES (3)", "SELECT count(*) FROM t") == [[3]]

        first.start()
        second.join(token(first), first, check=True, replace=True)
        second.start()
        wait_for(lambda: witness_of(second).get("votes") is False, LONG, "three voters")
        wait_for(lambda: "learner" not in first.members().values(), LONG, "three voters")
        witness.stop()
        wait_until_it_may_go(first, third)
        third.stop(signal.SIGKILL)
        first.sql("app.db", "INSERT INTO t VALUES (4)")
