"""`safe` and `can-stop` rest on what the members have just exercised, and on data that they have compared."""

import base64
import os
import shutil
from contextlib import ExitStack

import pytest

from harness import LONG, PROGRAM, Machine, SqlError, isolation, run, shell, taken_down, wait_for
from harness.backups import Target, back_up, backing_up
from harness.exit_codes import SOFTWARE, TRY_AGAIN
from harness.guards import LONG_LEASE, Guard, wait_for_state
from harness.network import Network, between
from harness.notifications import Inbox
from harness.small_disk import SmallDisk
from harness.witness import Witness, witness_of


def safety(node):
    return node.by_socket("/cluster")[1]["safety"]


def problems(node):
    return "\n".join("{text}; {next_step}".format(**one) for one in safety(node)["problems"])


def wait_for_problem(node, text):
    wait_for(lambda: text in problems(node), LONG, f"{text!r} on {node}")


def refusal_to_stop(asked, node):
    done = asked.ask_cli("member", "can-stop", node.name, check=False)
    assert done.returncode == TRY_AGAIN, done
    return done.stderr


def wait_until_it_may_stop(asked, node):
    asked.ask_cli("member", "can-stop", node.name, "--wipe", "--wait")


def use_up_inodes(directory):
    """Returns the files that have them. The directory is on a tmpfs, which can be given fewer."""
    run("mount", "-o", "remount,nr_inodes=500", directory)
    # The node creates files meanwhile, so the number of free inodes is not known in advance.
    with pytest.raises(OSError, match="No space left on device"):
        for number in range(500):
            (directory / f"inode-{number}").touch()
    return list(directory.glob("inode-*"))


def test_nodes_with_different_data_are_failing(tmp_path):
    """The nodes compare their logs and their databases, and report a difference. n3 has another history with the same
    terms. At first its log shows that, and then only its data."""
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2", "n3")]) as nodes:
        n1, n2, n3 = nodes
        n1.init().start()
        n2.become_member(n1)
        n3.become_member(n1)
        for name in ("app.db", "same.db"):
            n1.sql(name, "CREATE TABLE t(x)")
        wait_until_it_may_stop(n1, n2)
        term = n1.term() + 5
        for node in nodes:
            node.stop()
        run("cp", "-a", n1.data, tmp_path / "image")

        def write_with(partner, rows):
            partner.start(ready=False)
            n1.start()
            while n1.term() < term:
                (partner if n1.is_primary() else n1).take_lead()
            assert n1.term() == term
            n1.sql("app.db", *[f"INSERT INTO t VALUES ('{partner.name}')"] * rows)
            partner.barrier()

        write_with(n3, 50)
        n3.stop()
        n1.stop()
        shutil.rmtree(n1.data)
        (tmp_path / "image").rename(n1.data)
        write_with(n2, 100)
        (n2 if n1.is_primary() else n1).take_lead()
        n3.start(ready=False).ends()
        for node in (n1, n2):
            wait_for_problem(node, "and n3 have different data, and n3 has halted")
            assert safety(node)["level"] == "failing"
        assert "n3 has halted" in refusal_to_stop(n1, n3)
        assert n1.ask_cli("check", check=False).returncode == SOFTWARE

        # Version 0.3.0 did not halt. It took the leader's log, and kept its own state and databases.
        state = (n3.data / "raft/state").read_bytes()
        shutil.rmtree(n3.data / "raft")
        run("cp", "-a", n2.data / "raft", n3.data / "raft")
        (n3.data / "raft/state").write_bytes(state)
        n3.start()
        for node in nodes:
            wait_for_problem(node, "n1 and n3 have different data in app.db; save both copies")
            assert safety(node)["level"] == "failing"
        assert "n1 and n2" not in problems(n1)
        assert "different data in app.db" in refusal_to_stop(n1, n2)
        checked = n2.ask_cli("check", check=False)
        assert checked.returncode == SOFTWARE and "different data" in checked.stderr, checked
        differing = {line.split()[0] for line in checked.stdout.splitlines() if "DIFFERS" in line}
        assert differing == {"app.db"}

        n3.ask_cli("export", "--stale", "app.db", tmp_path / "saved.db")
        n3.stop()
        assert "different data" in problems(n1)
        shutil.rmtree(n3.data)
        n3.start()
        wait_until_it_may_stop(n1, n2)
        # n2 learns from n1's next report that the difference is gone.
        wait_for(lambda: n2.ask_cli("check", check=False).returncode == 0, LONG, "a clean check")
        assert n3.sql("app.db", "SELECT x, count(*) FROM t GROUP BY x") == [["n2", 100]]


def guards_of(node, application):
    listed = node.by_socket("/cluster")[1]["applications"]
    return [name for one in listed if one["name"] == application for name in one["guards"]]


def test_a_database_from_another_history_than_its_log_is_failing(tmp_path):
    """A node also compares its databases with its own log. n3 has got app.db in a snapshot, ahead of its log, and a
    restored quorum continues that log differently."""
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2", "n3")]) as nodes:
        n1, n2, n3 = nodes

        def restart_all(meanwhile):
            n3.barrier()
            for node in nodes:
                node.stop()
            meanwhile()
            for node in nodes:
                node.start(ready=False)
            wait_for(lambda: all(node.serves() for node in nodes), LONG, "all nodes")

        def take_images():
            for node in nodes:
                run("cp", "-a", node.data, node.directory / "image")

        def restore_all_but_the_databases_of_n3():
            shutil.rmtree(n3.directory / "image/dbs")
            (n3.data / "dbs").rename(n3.directory / "image/dbs")
            for node in nodes:
                shutil.rmtree(node.data)
                (node.directory / "image").rename(node.data)

        n1.init().start()
        n2.become_member(n1)
        n3.become_member(n1)
        for name in ("app.db", "other.db"):
            n1.sql(name, "CREATE TABLE t(x)")
        wait_until_it_may_stop(n1, n2)
        restart_all(take_images)
        n1.sql("app.db", "INSERT INTO t VALUES ('lost')")
        restart_all(restore_all_but_the_databases_of_n3)
        n1.sql("new.db", "CREATE TABLE t(x)", *["INSERT INTO t VALUES (1)"] * 100)

        for node in nodes:
            wait_for_problem(node, "n3 has other data than its log says in app.db; save its copy")
            assert safety(node)["level"] == "failing"
        assert [node.sql("app.db", "SELECT x FROM t") for node in (n1, n2)] == [[], []]
        with pytest.raises(SqlError):
            n3.sql("app.db", "SELECT x FROM t")
        assert n3.sql("other.db", "SELECT x FROM t") == []
        assert [n3.ask(path)[0] for path in ("/readiness", "/read-only")] == [503, 503]
        n3.ask_cli("export", "--stale", "app.db", tmp_path / "saved.db")
        assert shell(tmp_path / "saved.db", "SELECT x FROM t").stdout == "lost\n"
        # The guard of n3 comes first, and is preferred.
        with ExitStack() as guards:
            for node in (n3, n1):
                options = [*LONG_LEASE, "--prefer", "n3"]
                guard = Guard(node, "web", *options, ports=(None, None), command=["sleep", "600"])
                guards.callback(guard.stop)
                guard.start()
                wait_for(lambda n=node: n.name in guards_of(n1, "web"), LONG, "the guard")
            wait_for_state(n1, "web", "running", node="n1")
        n1.by_socket("/applications/web", "DELETE")
        assert "other data" in refusal_to_stop(n1, n2)

        with Inbox(n1) as inbox, inbox.incident("data_differs", "n3") as message:
            message()
            n3.stop()
            shutil.rmtree(n3.data)
            n3.start()
        wait_until_it_may_stop(n1, n2)
        assert n3.sql("app.db", "SELECT x FROM t") == []


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """Three nodes in a network. n3 has a small disk."""
    directory, network = tmp_path_factory.mktemp("three"), Network(["n1", "n2", "n3"], "health-")
    try:
        network.make()
        with taken_down(
            [Machine(directory, name, network=network) for name in network.names]
        ) as nodes:
            n1, n2, n3 = nodes
            n3.disk = SmallDisk(n3.directory / "disk")
            n3.data = n3.disk.data
            n1.init().start()
            n2.become_member(n1)
            n3.become_member(n1)
            yield nodes
    finally:
        network.clear()


def test_no_node_may_stop_while_another_has_no_room_or_no_inodes(three):
    """`can-stop` refuses while a node that would remain lacks disk space or inodes."""
    n1, n2, n3 = three
    wait_until_it_may_stop(n1, n2)
    n3.disk.fill(0.05)
    assert "n3 is unfit: its disk has less than" in refusal_to_stop(n1, n2)
    wait_until_it_may_stop(n1, n3)
    n3.disk.free()
    wait_until_it_may_stop(n1, n2)
    files = use_up_inodes(n3.data.parent)
    assert "free inodes" in refusal_to_stop(n1, n2)
    for file in files:
        file.unlink()


def test_no_node_may_stop_while_another_cannot_write(three):
    """`can-stop` refuses while a node that would remain cannot create a file. The disk has room, and the files that
    exist can be synced."""
    n1, n2, n3 = three
    wait_until_it_may_stop(n1, n2)
    (obstacle := n3.data / "disk-probe").mkdir()
    assert "n3 is unfit: its disk fails" in refusal_to_stop(n1, n2)
    wait_for_problem(n2, "n3 is unfit: its disk fails")
    obstacle.rmdir()
    wait_for(lambda: "unfit" not in problems(n2), LONG, "the end of the fault")
    assert not obstacle.exists()


def test_no_node_may_stop_while_the_others_do_not_reach_each_other(three):
    """`can-stop` refuses while the nodes that would remain are cut off from each other."""
    n1, n2, n3 = three
    n1.take_lead()
    n1.network.cut(between([n2.name], [n3.name]))
    try:
        wait_for(lambda: not reaches(n2, n3), LONG, "the cut")
        assert "cannot reach" in refusal_to_stop(n1, n1)
        wait_for_problem(n1, "n2 cannot reach n3")
    finally:
        n1.network.heal()
    wait_until_it_may_stop(n1, n1)


def reaches(node, other):
    return any(it["reachable"] for it in node.by_socket("/members")[1] if it["name"] == other.name)


def test_the_leader_may_not_stop_while_only_it_can_back_up(three, tmp_path):
    """`can-stop` refuses the leader until each other node can read the backup's target."""
    n1, n2, n3 = three
    n1.take_lead()
    target = Target.in_directory(tmp_path / "backup")
    with backing_up([n1, n2], target):
        assert "n3 could not continue the backup" in refusal_to_stop(n1, n1)
        with backing_up([n3], target):
            wait_until_it_may_stop(n1, n1)


def test_a_follower_that_cannot_read_the_backup_is_a_risk(three, tmp_path):
    """A follower that could not continue the backup is reported. n3 has another key when it starts, and later its key
    changes."""
    n1, n2, n3 = three
    n1.take_lead()
    right, wrong = (base64.b64encode(os.urandom(32)) for _ in range(2))
    (key := tmp_path / "key").write_bytes(right)
    (key_of_n3 := tmp_path / "key-of-n3").write_bytes(right)
    obstacle = f"n3 could not continue the backup: file://{tmp_path}"
    with backing_up([n1, n2], Target.in_directory(tmp_path / "backup", key_file=key)):
        back_up(n1)
        with backing_up([n3], Target.in_directory(tmp_path / "backup", key_file=key_of_n3)):
            n3.stop()
            key_of_n3.write_bytes(wrong)
            n3.start()
            wait_for_problem(n1, obstacle)
            key_of_n3.write_bytes(right)
            wait_for(lambda: "could not continue" not in problems(n1), LONG, "the right key")
            wait_until_it_may_stop(n1, n1)
            key_of_n3.write_bytes(wrong)
            assert "cannot be decrypted with this key" in refusal_to_stop(n1, n1)
            wait_for_problem(n2, obstacle)


def test_a_member_that_is_connected_but_cannot_measure_itself_is_unknown(three):
    """Opening a pipe waits for its other end, as opening a file waits for a disk that hangs."""
    n1, _, n3 = three
    wait_until_it_may_stop(n1, n1)
    os.mkfifo(pipe := n3.data / "upgrade.json")
    try:
        wait_for_problem(n1, "n3: it has not reported its condition")
        assert reaches(n1, n3)
    finally:
        other_end = os.open(pipe, os.O_RDWR)
        pipe.unlink()
        os.close(other_end)
    wait_for(lambda: "n3" not in problems(n1), LONG, "its report")


def test_one_of_two_nodes_may_stop_only_if_the_other_and_the_witness_can_write(tmp_path):
    """`can-stop` refuses while the disk of the other node is full, or the witness cannot write."""
    (card := tmp_path / "witness").mkdir()
    isolation.mount("tmpfs", card, "tmpfs", data="size=16m")
    n1, n2 = Machine(tmp_path, "n1"), Machine(tmp_path, "n2")
    with Witness(card, PROGRAM) as witness, taken_down([n1, n2]):
        n2.disk = SmallDisk(n2.directory / "disk")
        n2.data = n2.disk.data
        n1.init().start()
        witness.add_to(n1)
        n2.become_member(n1)
        wait_for(lambda: witness_of(n2).get("votes"), LONG, "the witness's vote")
        wait_until_it_may_stop(n2, n1)

        n2.disk.fill(0.05)
        assert "n2 is unfit: its disk has less than" in refusal_to_stop(n1, n1)
        n2.disk.free()
        wait_until_it_may_stop(n2, n1)

        use_up_inodes(card)
        wait_for_problem(n1, "cannot borrow a vote")
        assert "witness" in refusal_to_stop(n2, n1)
    isolation.end_mount(card)


def test_five_nodes_spare_a_member_only_while_three_others_can_write(tmp_path):
    """`can-stop` refuses while fewer than a quorum of the remaining voters have working disks."""
    with taken_down([Machine(tmp_path, f"n{number}") for number in range(1, 6)]) as nodes:
        n1, n2, _, n4, n5 = nodes
        n1.init().start()
        for node in nodes[1:]:
            node.become_member(n1)
        wait_for(
            lambda: all(it["role"] != "learner" for it in n2.by_socket("/members")[1]),
            LONG,
            "five voters",
        )
        for node in (n4, n5):
            wait_until_it_may_stop(n2, n1)
            (node.data / "disk-probe").mkdir()
        refusal = refusal_to_stop(n2, n1)
        assert "n4 is unfit" in refusal and "n5 is unfit" in refusal
        (n4.data / "disk-probe").rmdir()
        wait_until_it_may_stop(n2, n1)
        n1.stop()
        n5.stop()
        n2.sql("app.db", "CREATE TABLE t(x)")
