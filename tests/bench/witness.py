"""Two nodes whose witness is far away, beside three nodes."""

import contextlib
import re
from pathlib import Path

from applications import FAULTS, WITNESS_ROUND_TRIP_MS, megabytes, run_isolated
from common import DB, Bench, work
from distance import Relays
from pauses import pause_after
from table import Reach

from harness import LOG_SCHEMA, DevCluster
from harness.witness import Witness, wait_until_vote_is_free


def witness(bench: Bench) -> None:
    program = bench.options.program
    with contextlib.ExitStack() as stack:
        far = stack.enter_context(Witness(bench.directory / "witness", program))
        relays = stack.enter_context(contextlib.closing(Relays()))
        relays.delay_seconds = WITNESS_ROUND_TRIP_MS / 2000
        pair = DevCluster(bench.directory / "pair", nodes=2, program=program)
        stack.callback(pair.clear)
        stack.callback(pair.stop)
        port = relays.add(int(far.address.rpartition(":")[2]))
        far.add_to(pair.start().leader(), address=f"127.0.0.1:{port}")
        wait_until_vote_is_free(pair.nodes)

        before = written_bytes(far.process.pid)
        commits(bench, pair)
        written = written_bytes(far.process.pid) - before
        bench.note("written by the witness meanwhile", "bytes", [written])
        bench.remove_cluster()
        pauses(bench, pair)
        memory = megabytes(far.process.pid, "RssAnon")
        bench.note("private memory of the witness", "MB", [memory], reach=Reach(most=10))
    found = run_isolated(bench, "witness")
    for fault in FAULTS:
        what = f"wait for an application whose machine is {fault}, with that witness"
        bench.note(what, "s", found[fault], reach=Reach(worst=7))


def written_bytes(pid: int) -> int:
    return int(re.findall(r"(?m)^write_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text())[0])


def commits(bench: Bench, pair: DevCluster) -> None:
    work("prepare", pair.leader().db(DB))
    pair.settle(DB)
    three = bench.cluster
    for place, ours, theirs in (
        ("the leader", pair.leader(), three.leader()),
        ("a follower", pair.followers()[0], three.followers()[0]),
    ):
        cases = [("writes", node.db(DB), bench.options.seconds, "FULL") for node in (ours, theirs)]
        what = f"small transactions on {place}, with a witness {WITNESS_ROUND_TRIP_MS} ms away"
        bench.note(what, "/s", *bench.runs(*cases), Reach(ratio=0.95), "three nodes")


def pauses(bench: Bench, pair: DevCluster) -> None:
    pair.create("log.db", *LOG_SCHEMA)
    for fault, signal in ((pair.kill, "SIGKILL"), (pair.pause, "SIGSTOP")):
        for role in ("the leader", "the follower"):
            gaps = []
            for _ in range(bench.options.rounds):
                nodes = [pair.leader(), *pair.followers()]
                victim, survivor = nodes if role == "the leader" else reversed(nodes)
                gap, _ = pause_after(pair, fault, victim, survivor)
                gaps.append(gap)
                wait_until_vote_is_free(pair.nodes)
            what = f"pause after {signal} of {role}, with that witness"
            bench.note(what, "s", gaps, reach=Reach(worst=2))
