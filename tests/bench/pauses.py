"""How long writes pause when the leader dies, freezes, or hands over, and when a daemon restarts. Clients write as fast
as they can, each with one connection; nothing of it may fail."""

import itertools
import time

from table import Reach

from harness import wait_for


def failover(bench):
    rounds(bench, bench.cluster)
    writers_on_all_nodes(bench)


def writers_on_all_nodes(bench):
    """The leader may die with the write lock, which then waits for its next daemon."""
    cluster, gaps, failed = bench.cluster, [], 0
    for _ in range(bench.options.rounds):
        leader, others = cluster.leader(), cluster.followers()
        with cluster.writing("log.db", leader, *others, timeout=20) as [victim, *writers]:
            moment = time.time()
            cluster.kill(leader)
            for writer in writers:
                wait_for(lambda w=writer, m=moment: w.after(m) > 50, 60, "writes after the fault")
            victim.kill()
            cluster.heal()
        times = sorted(when for writer in writers for when in writer.times() if when > moment)
        gaps.append(max(b - a for a, b in itertools.pairwise([moment, *times])))
        failed += sum(len(writer.failures()) for writer in writers)
    what = "SIGKILL of the leader, with writers on all nodes"
    bench.note(f"pause after {what}", "s", gaps, reach=Reach(most=0.5, worst=0.5))
    bench.note(f"statements failed by {what}", "in all", [failed], reach=Reach(most=0))


def pause_after(cluster, fault, victim, writer_node):
    """Returns the seconds without a commit, and the number of failed statements. It heals the cluster afterwards."""
    with cluster.writing("log.db", writer_node, timeout=20) as [writer]:
        moment = time.time()
        fault(victim)
        wait_for(lambda: writer.after(moment) > 50, 60, "writes after the fault")
    cluster.heal()
    return writer.gap(moment), len(writer.failures())


def rounds(bench, cluster, of=""):
    for fault, what, reach in (
        (cluster.kill, "SIGKILL of the leader", Reach(most=0.3, worst=0.6)),
        (cluster.pause, "SIGSTOP of the leader", Reach(worst=1.0)),
    ):
        gaps, failed = [], 0
        for _ in range(bench.options.rounds):
            leader, writer_node = cluster.leader(), cluster.followers()[0]
            gap, failures = pause_after(cluster, fault, leader, writer_node)
            gaps.append(gap)
            failed += failures
        bench.note(f"pause after {what}{of}", "s", gaps, reach=reach)
        bench.note(f"statements failed by {what}{of}", "in all", [failed], reach=Reach(most=0))


def switchover(bench):
    gaps, failed = [], 0
    for _ in range(bench.options.rounds):
        target, other = bench.cluster.followers()
        with bench.cluster.writing("log.db", other, timeout=20) as [writer]:
            moment = time.time()
            bench.cluster.command(
                "switchover", "--dir", bench.cluster.directory, "--to", target.name
            )
            wait_for(target.is_primary, 20, "the switchover")
            moment_after = time.time()
            wait_for(lambda w=writer, m=moment_after: w.after(m) > 50, 60, "writes after it")
        gaps.append(1000 * writer.gap(moment))
        failed += len(writer.failures())
    bench.note("pause of a switchover", "ms", gaps, reach=Reach(most=50))
    bench.note("statements failed by switchovers", "in all", [failed], reach=Reach(most=0))


def restarts(bench):
    """The client on the node itself, and one on another node."""
    for is_killed, what, reach in (
        (False, "a restart", Reach(most=0.3, worst=1)),
        (True, "SIGKILL and a restart", Reach(most=1, worst=3)),
    ):
        for leads in (True, False):
            of = f"{what} of {'the leader' if leads else 'a follower'}"
            here, there, failed = [], [], 0
            for _ in range(bench.options.rounds):
                leader, follower = bench.cluster.leader(), bench.cluster.followers()[0]
                node, other = (leader, follower) if leads else (follower, leader)
                with bench.cluster.writing("log.db", node, other, timeout=20) as writers:
                    moment = time.time()
                    if is_killed:
                        bench.cluster.kill(node)
                    bench.cluster.restart(node)
                    after = time.time()
                    for writer in writers:
                        wait_for(lambda w=writer, m=after: w.after(m) > 20, 60, "writes after it")
                for gaps, writer in zip((here, there), writers, strict=True):
                    gaps.append(writer.gap(moment))
                    failed += len(writer.failures())
            bench.note(f"pause on the node by {of}", "s", here, reach=reach)
            bench.note(f"pause on another node by {of}", "s", there)
            bench.note(f"statements failed by {of}", "in all", [failed], reach=Reach(most=0))
