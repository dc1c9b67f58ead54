"""The floor of small writes: floor.c does only what a replicated COMMIT through FUSE cannot avoid."""

import tempfile
from pathlib import Path

from common import Bench

from harness import run

SOURCE = Path(__file__).with_name("floor.c")
# Stock SQLite takes and releases two locks, and writes a frame's header and its page.
REQUESTS = 6


def floor_rate(bench: Bench, requests: int = REQUESTS, batch: int = 1) -> float:
    """Commits per second. The second follower gets `batch` entries at a time."""
    program = bench.directory / "floor"
    if not program.exists():
        run("cc", "-O2", "-pthread", "-o", program, SOURCE)
    with tempfile.TemporaryDirectory(dir=bench.directory) as directory:
        return float(run(program, directory, bench.options.seconds, requests, batch).stdout)
