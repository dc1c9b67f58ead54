"""A node that joins, or was down for long, receives whole databases while others write. The transfer shows its
progress, resumes after an interruption, and has only the pages that the node lacks."""

import re
import signal

import pytest

from harness import LOG_SCHEMA, PROGRAM, Machine, Writer, taken_down, token, wait_for

DB = "big.db"
MIB = 1 << 20
# The log is purged early, so that a node needs the database itself.
SHORT_LOG = ["log_purge_bytes: 1MiB"]
CAME = re.compile(
    r"a database came from another node.* bytes=(\d+) there_before=(\d+)|"
    r"bytes=(\d+) there_before=(\d+).*a database came from another node"
)


def grow(machine, mib):
    """Rows of a MiB each."""
    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 8) "
    for _ in range(mib // 8):
        machine.sql(DB, f"{rows} INSERT INTO big SELECT randomblob({MIB}) FROM n")


def came(machine):
    """Returns (bytes, bytes that the node already had) for each transfer of the database."""
    found = CAME.findall("\n".join(line for line in machine.log().splitlines() if DB in line))
    return [(int(a or c), int(b or d)) for a, b, c, d in found]


def coming(machine):
    """Returns the node's status of the database that it is receiving."""
    code, status = machine.ask("/cluster")
    found = status["snapshots"] if code == 200 else []
    return next((one for one in found if one["stage"] == "receiving"), None)


def log_bytes(machine):
    metrics = machine.ask("/metrics")[1]
    return float(re.search(r"^litefs_py_log_bytes(?:{.*})? (\S+)", metrics, re.M)[1])


def same(first, second):
    wait_for(lambda: first.position(DB) == second.position(DB), 60, "the same position")


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    made = []
    with taken_down(made):
        first = Machine(tmp_path_factory.mktemp("joining"), "n1", PROGRAM)
        made.append(first.init(raft=SHORT_LOG).start())
        first.sql(DB, "PRAGMA journal_mode = wal", "CREATE TABLE big(x)", *LOG_SCHEMA)
        grow(first, 240)
        second = Machine(tmp_path_factory.mktemp("joining"), "n2", PROGRAM)
        made.append(second)
        yield first, second


def test_the_transfer_to_a_new_node_shows_progress_and_resumes(pair, tmp_path):
    """converges: what arrived before the node was killed is not sent again, and no writer waits meanwhile."""
    first, second = pair
    writer = Writer(first.db(DB), "w", tmp_path / "log", pause=0.02)
    assert second.join(token(first), first, raft=SHORT_LOG).returncode == 0
    second.start(ready=False)

    def some():
        now = coming(second) if second.process.poll() is None else None
        return now if now and now["done"] > 20 * MIB else None

    now = wait_for(some, 60, "a part of the database")
    second.stop(signal.SIGKILL)
    assert now["bytes"] > 240 * MIB and now["node"] == "n1" and now["database"] == DB
    assert now["there_before"] < 10 * MIB
    assert came(second) == []

    second.start()
    of, before = wait_for(lambda: came(second), 60, "the database")[-1]
    assert of > 240 * MIB and before > 15 * MIB, (of, before)
    done = len(writer.acknowledged())
    wait_for(lambda: len(writer.acknowledged()) > done + 20, 30, "more rows")
    writer.stop()
    assert writer.failures() == []
    rows = writer.acknowledged()
    same(first, second)
    there = {k for (k,) in second.sql(DB, "SELECT k FROM log WHERE who = 'w'")}
    assert rows <= there
    assert second.content(DB) == first.content(DB)


def test_a_node_that_was_away_gets_only_the_pages_that_differ(pair):
    """The log no longer reaches back far enough, and the node still has most of the database."""
    first, second = pair
    wait_for(lambda: first.members().get("n2") == "voter", 60, "n2 to vote")
    # After the demotion, the first node can continue alone.
    assert first.ask_cli("member", "demote", "n2").returncode == 0
    before = len(came(second))
    second.stop()
    for _ in range(10):
        first.sql(DB, f"UPDATE big SET x = randomblob({MIB}) WHERE rowid IN (5, 6)")
    # The leader keeps up to eight times that size for an absent node, which is less than was written since.
    wait_for(lambda: log_bytes(first) < 18 * MIB, 30, "the log to be purged")
    second.start()
    same(first, second)
    found = came(second)[before:]
    assert found, "the log still reached back"
    of, there = found[-1]
    assert 230 * MIB < there < of, found
    assert second.content(DB) == first.content(DB)


def test_a_node_that_has_no_log_yet_does_not_call_itself_a_voter(tmp_path):
    with taken_down([Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2")]) as (first, second):
        second.join(token(first.init().start()), first, check=True)
        first.stop()
        second.start(ready=False)
        assert wait_for(second.members, 20)["n2"] == "learner"
