#!/usr/bin/env python3
"""The nemesis as an operator, who wipes, replaces, recovers and restores machines as the manual says.

Large files arrive meanwhile, and one link is slow. Every procedure has to finish, and every acknowledged file and row
has to be on all nodes in the end. The seed chooses the order of the procedures, and their machines.
"""

import argparse
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import driver
from operator_procedures import PROCEDURES, WITH_THREE_NODES, WITH_WITNESS
from operator_site import OperatedSite
from operator_uploads import Uploads

from harness.programs import newest_build

SLOW_MBIT, FAST_MBIT = 40, 10_000


def operate(site: OperatedSite, options: argparse.Namespace) -> Iterator[bool]:
    rng, began = random.Random(options.seed), time.monotonic()
    site.found()
    uploads = Uploads(site, options.seed, options.file_mib)
    for _ in range(3):
        uploads.add()
    for _ in range(options.rounds):
        for name in rng.sample(options.procedures, len(options.procedures)):
            if driver.stopping.is_set():
                break
            slow = rng.choice(site.nodes)
            print(f"{time.monotonic() - began:4.0f} s: {name}; {slow} has a slow link", flush=True)
            slow.limit_link(SLOW_MBIT)
            PROCEDURES[name](site, uploads, rng)
            slow.limit_link(FAST_MBIT)
            uploads.remove_old()
            yield True
    uploads.add()
    for machine in site.members:
        uploads.check(machine)
    print(f"{len(uploads.rows)} acknowledged uploads, none lost")


def torment(options: argparse.Namespace, directory: Path) -> Iterator[bool]:
    site = OperatedSite(directory, newest_build(), 256 + 128 * options.file_mib, options.witness)
    try:
        yield from operate(site, options)
    except Exception:
        for machine in site.members:
            print(machine.ask_cli("status", check=False).stdout, machine.log()[-3000:], sep="\n")
        raise
    finally:
        site.clear()


def main() -> int:
    parser = driver.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="how often each procedure is done")
    parser.add_argument("--procedures", nargs="+", choices=PROCEDURES)
    parser.add_argument("--witness", action="store_true", help="two nodes and a witness")
    parser.add_argument("--file-mib", type=int, default=6, help="the size of the largest files")
    options = parser.parse_args()
    options.procedures = options.procedures or list(
        WITH_WITNESS if options.witness else WITH_THREE_NODES
    )
    return driver.main("operator-witness" if options.witness else "operator", options, torment)


if __name__ == "__main__":
    sys.exit(main())
