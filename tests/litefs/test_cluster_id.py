"""The log has LiteFS's cluster id, but LiteFS does not. A slow disk or a crash at the first election leaves that state."""

from harness import LONG, wait_for
from harness.processes import pause_process


def id_file(node):
    return node.data / "litefs/clusterid"


def test_the_most_advanced_node_gets_the_id_when_no_member_has_it(cluster, db):
    """converges, caught-up."""
    *behind, ahead = cluster.nodes
    # A primary that dies before its daemon has recorded the tenure counts as less advanced than its replicas.
    tenure = ahead.data / "litefs-daemon/last-tenure"
    wait_for(tenure.exists, 10, "the first tenure")
    if not ahead.is_primary():
        earlier = tenure.read_text()
        assert ahead.litefs("/promote", "POST", timeout=LONG)[0] == 200
        wait_for(lambda: tenure.read_text() != earlier, 10, "the new primary's tenure")
    wait_for(lambda: cluster.primaries() == [ahead], 10, "the last node to be the only primary")
    cluster_id = id_file(ahead).read_text()
    for node in behind:
        pause_process(node.litefs_pid())
    cluster.write(db, "INSERT INTO log VALUES ('b', 1)")
    cluster.kill(ahead)
    for node in cluster.nodes:
        id_file(node).unlink()
    for node in behind:
        node.kill_litefs()

    def has_given_up():
        return any("none of 2 nodes can be primary" in node.log() for node in behind)

    wait_for(has_given_up, 30, "an election without the third member")
    assert not any(id_file(node).exists() for node in behind), "the third member may have the id"
    cluster.restart(ahead)
    cluster.same(db)
    assert [id_file(node).read_text() for node in cluster.nodes] == [cluster_id] * 3
    assert behind[0].sql(db, "SELECT k FROM log") == [[1]]
