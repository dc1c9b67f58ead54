#!/usr/bin/env python3
"""The nemesis as an operator, who wipes, replaces, recovers and restores machines as the manual says.

Large files arrive meanwhile, and one link is slow. Every procedure has to finish, and every acknowledged file and row
has to be on all nodes in the end. The seed chooses the order of the procedures, and their machines.
"""

import argparse
import random
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from operator_procedures import PROCEDURES, WITH_THREE_NODES, WITH_WITNESS
from operator_site import OperatedSite
from operator_uploads import Uploads

from harness import isolation
from harness.programs import newest_build

SLOW_MBIT, FAST_MBIT = 40, 10_000


def operate(site: OperatedSite, options: argparse.Namespace) -> None:
    rng, began = random.Random(options.seed), time.monotonic()
    site.found()
    uploads = Uploads(site, options.seed, options.file_mib)
    for _ in range(3):
        uploads.add()
    for _ in range(options.rounds):
        for name in rng.sample(options.procedures, len(options.procedures)):
            slow = rng.choice(site.machines)
            print(f"{time.monotonic() - began:4.0f} s: {name}; {slow} has a slow link", flush=True)
            slow.limit_link(SLOW_MBIT)
            PROCEDURES[name](site, uploads, rng)
            slow.limit_link(FAST_MBIT)
            uploads.remove_old()
    uploads.add()
    for machine in site.members:
        uploads.check(machine)
    print(f"{len(uploads.rows)} acknowledged uploads, none lost")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=1, help="how often each procedure is done")
    parser.add_argument("--procedures", nargs="+", choices=PROCEDURES)
    parser.add_argument("--witness", action="store_true", help="two nodes and a witness")
    parser.add_argument("--file-mib", type=int, default=6, help="the size of the largest files")
    parser.add_argument("--directory", type=Path, help="where the logs of a failed run are kept")
    options, program = parser.parse_args(), newest_build()
    options.procedures = options.procedures or list(
        WITH_WITNESS if options.witness else WITH_THREE_NODES
    )
    if reason := isolation.why_not(program):
        sys.exit(reason)
    directory = Path(tempfile.mkdtemp(prefix="operator-", dir=options.directory))
    isolation.enter()
    site = OperatedSite(directory, program, 256 + 128 * options.file_mib, options.witness)
    try:
        operate(site, options)
    except Exception:
        traceback.print_exc()
        for machine in site.members:
            print(machine.ask_cli("status", check=False).stdout, machine.log()[-3000:], sep="\n")
        print(f"the logs are in {directory}\n0 passed, 1 failed, 0 skipped")
        return 1
    if site.witness:
        site.witness.stop()
    for machine in site.machines:
        machine.stop()
        machine.clear()
    shutil.rmtree(directory)
    print(f"{options.rounds * len(options.procedures)} passed, 0 failed, 0 skipped")
    return 0


if __name__ == "__main__":
    sys.exit(main())
