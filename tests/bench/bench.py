"""make bench: this program beside the plain file, in one run, on one disk.

    bench.py [--quick] [--rounds N] [--runs N] [--case CASE] [PART ...]     parts: see PARTS below; default all

Medians and ranges as a Markdown table on stdout, every single value in tests/bench/results/<date>.json. All
nodes and their clients share this machine: absolute figures do not travel, ratios do. Nothing is
asserted. "reach" is what the project aims for, and "got" is how far it is.
"""

import argparse
import json
import os
import platform
import signal
import sqlite3
import sys
import tempfile
import traceback
from datetime import datetime
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from adding import adding
from applications import applications
from backup import backup
from commits import commits
from common import Bench, Skipped
from counts import counts
from deploys import deploys
from directories import files, starts
from distance import distance
from elections import elections
from every_machine import every_machine
from five import five
from growth import CASES, growth
from guarded import guarded, pgbench, scattered
from half_faults import half_faults
from large import joining, large, twenty
from listeners import events
from litefs import litefs
from pauses import failover, restarts, switchover
from peers import peers
from real import real
from resources import amplification, resources
from sites import sites
from small import bulk, fifty, lag, native, parallel, reads, spread, writes
from soak import soak
from table import markdown
from wear import wear
from witness import witness

from harness import ROOT

# The program of the wheels and of the Debian package.
SHIPPED = ROOT / "target" / f"{platform.machine()}-unknown-linux-musl" / "dist" / "litefs-py"

# In this order. `resources` wants a cluster that nobody has used; those after `failover` make their
# own, and put this one away.
PARTS = {
    part.__name__: part
    for part in (
        resources, writes, reads, native, bulk, parallel, spread, fifty, lag, events, counts,
        switchover, failover, restarts, real, guarded, commits, sites, scattered, pgbench, adding, deploys, every_machine, wear, applications, half_faults,
        elections, peers, distance, amplification, backup, files, starts, five, witness, large, joining, twenty, litefs,
        growth, soak,
    )
}  # fmt: skip


def read_options():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--quick", action="store_true", help="3 rounds, 3 short runs, small data")
    parser.add_argument("--rounds", type=int, help="of each failover and switchover (20)")
    parser.add_argument("--runs", type=int, help="of everything else (5)")
    parser.add_argument(
        "--case", dest="cases", action="append", choices=CASES, help="of the part growth (all)"
    )
    parser.add_argument("--minutes", type=int, help="of the part soak (5)")
    parser.add_argument("--size", type=int, help="the smaller size of those cases (their own)")
    parser.add_argument(
        "--program", type=Path, default=SHIPPED, help="default: that of `make static`"
    )
    parser.add_argument("--directory", type=Path, help="on the disk to measure; default: target")
    options = parser.parse_args()
    for part in options.parts:
        if part not in PARTS:
            parser.error(f"there is no part {part!r}; the parts are: {', '.join(PARTS)}")
    options.rounds = options.rounds or (3 if options.quick else 20)
    options.runs = options.runs or (3 if options.quick else 5)
    options.minutes = options.minutes or (1 if options.quick else 5)
    options.seconds = 1 if options.quick else 3
    if not options.program.exists():
        parser.error(f"there is no {options.program}; build it with `make static`")
    # Not in /tmp, which may be memory: the same disk for both, and a real one.
    options.directory = options.directory or ROOT / "target"
    return options


def measure(bench, parts):
    """Runs the parts; returns what could not be measured and why, and whether a part has failed."""
    left_out, has_failed = [], False
    for name in parts:
        print(name, file=sys.stderr, flush=True)
        try:
            PARTS[name](bench)
        except Skipped as reason:
            left_out.append(f"{name} skipped: {reason}")
        except Exception as problem:
            # One broken part must not cost the figures of the others.
            traceback.print_exc()
            left_out.append(f"{name} could not be measured: {problem!r}")
            has_failed = True
            bench.heal()
    return left_out, has_failed


def keep(options, started, rows, left_out):
    results = ROOT / "tests" / "bench" / "results" / f"{started:%Y-%m-%dT%H%M%S}.json"
    results.parent.mkdir(parents=True, exist_ok=True)
    machine = {
        "cpus": os.cpu_count(),
        "kernel": platform.release(),
        "sqlite": sqlite3.sqlite_version,
    }
    kept = {
        "date": started.isoformat(),
        "program": str(options.program),
        "machine": machine,
        "rows": [row.kept() for row in rows],
        "left_out": left_out,
    }
    results.write_text(json.dumps(kept, indent=1) + "\n")
    return results


def main():
    # So that an end by SIGTERM takes everything down, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options = read_options()
    parts = [name for name in PARTS if name in (options.parts or PARTS)]
    started = datetime.now()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory) as directory:
        bench = Bench(directory, options)
        try:
            left_out, has_failed = measure(bench, parts)
        finally:
            bench.remove_cluster()
    results = keep(options, started, bench.rows, left_out)
    print(markdown(bench.rows))
    print(
        f"\n{options.program.parent.name} build; SQLite {sqlite3.sqlite_version}; every value: {results}"
    )
    for line in left_out:
        print(line)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
