"""`litefs-py recover` continues a cluster that has permanently lost its quorum, from one surviving node."""

import json
import signal

import pytest

from harness import PROGRAM, Machine, taken_down, token, wait_for
from harness.exit_codes import CONFIG, IO, UNAVAILABLE, USAGE


@pytest.fixture
def three(tmp_path):
    made = [Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2", "n3", "n4")]
    with taken_down(made):
        first = made[0].init().start()
        for node in made[1:3]:
            assert node.join(token(first), first).returncode == 0
            node.start()
            wait_for(lambda n=node: first.members().get(n.name) == "voter", 30, "its vote")
        yield made


def test_a_cluster_is_recovered_from_one_survivor(three):
    first, second, third, fourth = three
    second.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1), (2)")
    third.barrier()
    for node in (first, second):
        node.stop(signal.SIGKILL)

    recover = ["recover", "--config", third.config]
    running = third.cli(*recover)
    assert (running.returncode, "in use" in running.stderr) == (IO, True), running.stderr
    third.stop(signal.SIGKILL)
    for node in (first, second):
        node.start(ready=False)
    wait_for(lambda: first.is_ready() and second.is_ready(), 30, "a majority")
    alive = third.cli(*recover, "--i-accept-data-loss")
    assert (alive.returncode, "are a quorum" in alive.stderr) == (UNAVAILABLE, True), alive
    for node in (first, second):
        node.stop(signal.SIGKILL)
    before = {
        path: path.read_bytes() for path in (third.data / "raft").rglob("*") if path.is_file()
    }
    look = third.cli(*recover)
    assert look.returncode == USAGE and "nothing was changed" in look.stderr
    assert "app.db" in look.stdout and "n1, n2" in look.stdout
    assert before.keys() == {p for p in (third.data / "raft").rglob("*") if p.is_file()}

    done = third.cli(*recover, "--i-accept-data-loss", "--json", check=True)
    assert json.loads(done.stdout)["lost"] == ["n1", "n2"]
    recorded = json.loads((third.data / "recoveries").read_text())
    assert recorded["done"]
    assert [name for name, *_ in recorded["databases"]] == [".litefs-files", "app.db"]
    third.start()
    wait_for(lambda: third.members() == {"n3": "leader"}, 10, "it is alone")
    assert third.sql("app.db", "SELECT x FROM t") == [[1], [2]]
    third.sql("app.db", "INSERT INTO t VALUES (3)")

    # one-primary: the lost nodes come back, and would be a quorum of the old membership.
    for node in (first, second):
        node.start(ready=False)
    for node in (first, second):
        assert node.ends() == CONFIG
        assert "n3 says that this node was removed from the cluster" in node.log()
        assert list((node.data / "aside").iterdir()), "nothing-discarded"
    assert third.members() == {"n3": "leader"}
    assert fourth.join(token(third), third).returncode == 0
    fourth.start()
    wait_for(lambda: third.members().get("n4") == "voter", 30, "its vote")
    fourth.barrier()
    assert fourth.sql("app.db", "SELECT x FROM t") == [[1], [2], [3]]


def test_recover_rejects_an_empty_data_directory(tmp_path):
    node = Machine(tmp_path, "n1", PROGRAM).init()
    done = node.cli("recover", "--config", node.config, "--i-accept-data-loss")
    assert (done.returncode, "holds nothing of node" in done.stderr) == (IO, True), done.stderr
    assert not node.data.exists()
