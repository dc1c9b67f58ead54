"""How long a client of an application waits when a disk or a link fails halfway. The nemesis of half faults measures it."""

import json
import os
import sys

from common import Bench, Skipped
from table import Reach

from harness import ROOT, isolation, run

# The faults of the nemesis, each with its row.
OUTAGES = {
    "hung disk": ("outage after a disk hangs", Reach(worst=15)),
    "full disk": ("outage after a disk is full", Reach(worst=15)),
    "lost client link": ("outage after the clients' link is lost", Reach(worst=15)),
    "loss, third node 70 ms away": ("failover with the third node 70 ms away", Reach(worst=8)),
    "loss, third node 200 ms away": ("failover with the third node 200 ms away", Reach(worst=8)),
    "copy through a slow router": ("pause beside a copy of 40 MiB at 20 Mbit/s", None),
    "VACUUM through a slow router": (
        "pause beside a VACUUM of 120 MB at 100 Mbit/s",
        Reach(worst=1),
    ),
}


def half_faults(bench: Bench) -> None:
    if why := isolation.why_not(bench.options.program):
        raise Skipped(why)
    bench.remove_cluster()
    path = bench.directory / "half-faults.json"
    nemesis = [sys.executable, ROOT / "tests/torture/half_faults.py", "--outcomes", path]
    options = ["--rounds", bench.options.runs, "--faults", *OUTAGES]
    environment = os.environ | {"LITEFS_PY": str(bench.options.program)}
    done = run(*nemesis, *options, check=False, deadline=1800, env=environment)
    assert path.exists(), done.stdout + done.stderr
    outcomes = json.loads(path.read_text())
    for fault, (what, reach) in OUTAGES.items():
        bench.note(what, "s", [one["outage_seconds"] for one in outcomes[fault]], reach=reach)
    restarts = sum(one["restarts"] for one in outcomes["copy through a slow router"])
    bench.note("restarts during these copies", "in all", [restarts], reach=Reach(most=0))
