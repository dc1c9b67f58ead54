"""Fixtures and checks for the tests of what a mount refuses."""

import pytest

from harness import run, wait_for
from harness.tiers import slow


@pytest.fixture
def filled(cluster, db):
    cluster.create(
        db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)", "INSERT INTO t VALUES ('kept')"
    )
    return db


@pytest.fixture(params=[slow("leader"), "follower"])
def node(cluster, request):
    return cluster.leader() if request.param == "leader" else cluster.followers()[0]


def refused(node, *command, word):
    """Asserts that the command fails, and that the node's log gives the reason in a line with this word. The line
    may be a recent one, because repeated lines are suppressed for ten seconds."""
    done = run(*command, check=False)
    assert done.returncode != 0, f"{command} was not refused"
    logged(node, word)


def logged(node, *words):
    """Expects a log line about a refusal that has all these words."""

    def there():
        lines = [line for line in node.log().splitlines() if "refused" in line]
        return any(all(word in line for word in words) for line in lines)

    wait_for(there, 5, f"a log line about {words}")


def unharmed(cluster, db):
    cluster.same(db)
    for node in cluster.nodes:
        assert node.sql(db, "SELECT x FROM t") == [["kept"]]
    cluster.leader().sql(db, "INSERT INTO t VALUES ('more')", "DELETE FROM t WHERE x = 'more'")
