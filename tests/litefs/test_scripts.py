"""Scripts that write from a replica by `litefs run`: with the HALT lock, or after a promotion."""

from harness import LONG, run, wait_for
from harness.processes import TIMEOUT_FACTOR

BUSY_MS = int(5000 * TIMEOUT_FACTOR)


def insert(litefs, node, db, number, *options):
    sqlite = ["sqlite3", "-bail", "-cmd", f".timeout {BUSY_MS}", node.db(db)]
    command = [*options, "--", *sqlite, f"INSERT INTO log VALUES ('script', {number})"]
    return run(litefs, "run", "-url", f"http://127.0.0.1:{node.port}", *command)


def inserted(cluster, db):
    cluster.same(db)
    return [k for (k,) in cluster.leader().sql(db, "SELECT k FROM log ORDER BY k")]


def test_a_command_writes_with_the_halt_lock(cluster, db, litefs):
    replica = cluster.followers()[0]
    insert(litefs, replica, db, 1, "-with-halt-lock-on", replica.db(db))
    assert inserted(cluster, db) == [1]
    # The end of one child does not end the lock, and the end of a failed command does.
    script = f"""for k in 2 3; do sqlite3 -cmd '.timeout {BUSY_MS}' "$0" "INSERT INTO log VALUES ('a', $k)"; done; exit 1"""
    halted = [litefs, "run", "-with-halt-lock-on", replica.db(db), "--"]
    assert run(*halted, "sh", "-c", script, replica.db(db), check=False).returncode == 1
    cluster.leader().sql(db, "INSERT INTO log VALUES ('primary', 4)")
    assert inserted(cluster, db) == [1, 2, 3, 4]


def test_a_command_writes_right_after_its_promotion(cluster, db, litefs):
    for number in range(4):
        replica = cluster.followers()[number % 2]
        insert(litefs, replica, db, number, "-promote", "-if-candidate")
        change = replica.ask("/history")[1][-1]
        assert change["leader"] == replica.name and "promote" in change["asked"]
    assert inserted(cluster, db) == [0, 1, 2, 3]


def test_a_learner_is_not_the_primary(cluster, db, litefs):
    """A primary hands over when it is demoted, and neither a script nor LiteFS's own handoff promotes a learner."""
    learner, voter = cluster.leader(), cluster.followers()[0]
    cluster.command("member", "demote", learner.name, "--config", voter.config)
    try:
        wait_for(lambda: learner.members().get(learner.name) == "learner", LONG, "the handover")
        wait_for(learner.is_ready, LONG, "the learner to follow")
        assert "skipping" in insert(litefs, learner, db, 1, "-promote", "-if-candidate").stderr
        assert learner.litefs("/promote", "POST")[0] == 409

        tenure = voter.ask("/history")[1][-1]["term"]
        handoff = f"/handoff?nodeID={learner.litefs('/info')[1]['Litefs-Id']}"
        wait_for(lambda: cluster.leader().litefs(handoff, "POST")[0] == 200, LONG, "a handoff")

        def later_primaries():
            return [it["leader"] for it in voter.ask("/history")[1] if it["term"] > tenure]

        assert learner.name not in wait_for(later_primaries, LONG, "the next primary")
    finally:
        cluster.command("member", "promote", learner.name, "--config", voter.config)
    assert inserted(cluster, db) == []
