"""Whether a node serves a client that has seen a position."""

import asyncio
from contextlib import closing

import pytest
from litefs_py import Token, WaitTimeout
from litefs_py.framework import cookie

from harness.processes import wait_for


def reach_async(*arguments):
    return asyncio.run(cookie.reach_async(*arguments))


both = pytest.mark.parametrize("reach", [cookie.reach, reach_async])


def written(node, name):
    with closing(node.connect(name)) as connection:
        with connection:
            connection.execute("CREATE TABLE t(a)")
        return connection.token()


@both
def test_only_the_position_of_a_deleted_database_is_forgotten(
    litefs_cluster, litefs_database, reach
):
    node, gone = litefs_cluster.followers()[0], f"gone-{litefs_database}"
    kept = written(node, litefs_database)
    token = kept.joined(written(node, gone))
    node.mount.file(gone).unlink()

    def reached(token):
        try:
            return reach(node.mount, token, 0.2)
        except WaitTimeout as error:
            # A barrier may take longer than that on a busy machine.
            return None if "may be behind" in str(error) else "refused"

    assert wait_for(lambda: reached(token), 30, "a barrier in time") == kept
    ahead = token.joined({litefs_database: 1 << 40})
    assert wait_for(lambda: reached(ahead), 30, "a barrier in time") == "refused"


def test_without_a_quorum_a_missing_database_may_yet_arrive(litefs_cluster):
    alone = litefs_cluster.followers()[0]
    for node in litefs_cluster.nodes:
        if node is not alone:
            litefs_cluster.kill(node)
    with pytest.raises(WaitTimeout, match="may be behind"):
        cookie.reach(alone.mount, Token({"new.db": 1}), 0.2)
