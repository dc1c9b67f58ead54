#!/usr/bin/env python3
"""Runs parts of `make torture`, which torture_parts.py lists, and prints their results in one table.

    make torture                    a fresh sample of about two hours; an interrupted one goes on where it was
    make torture PART=--all         every part that has not passed on its present inputs
    make torture PART=nemesis-3     that part; PART=django runs all parts with this prefix
    make torture PART=--seed=17     the sample, or with names those parts, with the seed of an earlier run

The counts of each part are kept in target/torture/parts, and its output in target/test-logs.
"""

from __future__ import annotations

import argparse
import random
import sys
from dataclasses import replace

from reports import Result, report
from reuse import run_or_reuse
from runner import LOGS, ROOT
from torture_parts import ALWAYS, Part, parts

RESULTS = ROOT / "target" / "torture" / "parts"
# The seed of a sample that has not ended.
UNFINISHED = RESULTS / "seed"
# Two hours, less the builds.
SAMPLE_MINUTES = 100
# With --all, the parts with random faults run so many times as long.
WHOLE_SCALE = 3


def sample(table: dict[str, Part], seed: int) -> list[str]:
    """The parts of every sample, and as many others as fit."""
    names = list(ALWAYS)
    others = [name for name in table if name not in names]
    random.Random(seed).shuffle(others)
    for name in others:
        if sum(table[one].minutes for one in [*names, name]) <= SAMPLE_MINUTES:
            names.append(name)
    return names


def run_part(name: str, part: Part, seed: int, *, may_reuse: bool) -> Result:
    print(f"{name:<16} …", flush=True)
    step = replace(part.step, name=name, inputs=part.inputs)
    return run_or_reuse(step, results=RESULTS, seed=seed, may_reuse=may_reuse)


def named(table: dict[str, Part], word: str) -> list[str]:
    """An exact name wins over a prefix."""
    found = [word] if word in table else [name for name in table if name.startswith(f"{word}-")]
    if not found:
        sys.exit(f"there is no part {word!r}; parts: {', '.join(table)}")
    return found


def main() -> int:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--seed", type=int)
    asked = parser.parse_args()
    for directory in (LOGS, RESULTS):
        directory.mkdir(parents=True, exist_ok=True)
    is_sample = not asked.all and not asked.words
    seed = asked.seed or (1 if asked.all else random.randrange(1, 100_000))
    if is_sample and not asked.seed:
        seed = int(UNFINISHED.read_text()) if UNFINISHED.exists() else seed
        UNFINISHED.write_text(str(seed))
    table = parts(seed, WHOLE_SCALE if asked.all else 1)
    names = [name for word in asked.words for name in named(table, word)]
    names = names or (sample(table, seed) if is_sample else list(table))
    print(f"seed {seed}: {' '.join(names)}", flush=True)
    results = [run_part(name, table[name], seed, may_reuse=not asked.words) for name in names]
    if is_sample:
        UNFINISHED.unlink(missing_ok=True)
    return report(results)


if __name__ == "__main__":
    sys.exit(main())
