"""The main loop of every nemesis: its seed, its directory, its namespaces, its steps, and the closing line."""

import argparse
import random
import shutil
import signal
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from harness import ROOT, isolation
from harness.programs import newest_build

# It is set by SIGTERM and Ctrl-C, or by a nemesis that cannot go on. The present step is then the last one.
stopping = threading.Event()

# A nemesis gets the options and its directory. It yields for each of its steps whether that has passed.
Nemesis = Callable[[argparse.Namespace, Path], Iterator[bool]]


def parser(description: str) -> argparse.ArgumentParser:
    """A parser with the options that every nemesis has."""
    made = argparse.ArgumentParser(description=description)
    seed = random.SystemRandom().randrange(10**6)
    made.add_argument("--seed", type=int, default=seed, help="default: a random one")
    made.add_argument(
        "--directory", type=Path, help="an empty one; default: target/torture/NAME-seed-SEED"
    )
    return made


def main(
    name: str,
    options: argparse.Namespace,
    nemesis: Nemesis,
    why_not: Callable[[Path], str | None] = isolation.why_not,
) -> int:
    """Runs the nemesis in namespaces of its own, whose end removes all its processes and mounts. Returns the exit code."""
    if reason := why_not(newest_build()):
        print(f"SKIPPED {name}: {reason}\n0 passed, 0 failed, 1 skipped")
        return 0
    if options.directory is None:
        options.directory = ROOT / f"target/torture/{name}-seed-{options.seed}"
        shutil.rmtree(options.directory, ignore_errors=True)
    directory = options.directory.resolve()
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise SystemExit(f"{directory} is not empty")
    print(f"{name}, seed {options.seed}, in {directory}", flush=True)
    isolation.enter()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopping.set())
    verdicts: Counter[bool] = Counter()
    try:
        verdicts.update(nemesis(options, directory))
    except Exception:
        traceback.print_exc()
        verdicts[False] += 1
    print(f"{verdicts[True]} passed, {verdicts[False]} failed, 0 skipped")
    return 1 if verdicts[False] else 0
