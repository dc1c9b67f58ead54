"""Runs the scripts of tests/torture. They enter namespaces of their own, so they leave nothing behind."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness import PROGRAM
from harness.processes import TIMEOUT_FACTOR
from harness.programs import find_litefs

DIRECTORY = Path(__file__).parents[1] / "torture"


def run_torture(script, *arguments, deadline):
    """Returns the script's output. The test is skipped if the script says that it cannot run here."""
    process = subprocess.Popen(
        [sys.executable, DIRECTORY / script, *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={
            **os.environ,
            "PYTHONUNBUFFERED": "1",
            "LITEFS_PY": str(PROGRAM),
            "LITEFS_PY_TEST_LITEFS": str(find_litefs()[0]),
        },
    )
    try:
        said, _ = process.communicate(timeout=deadline * TIMEOUT_FACTOR)
    finally:
        # Its namespaces end with it, and all that is in them.
        process.kill()
        process.wait()
    if said.startswith("SKIPPED"):
        pytest.skip(said.splitlines()[0].partition(": ")[2])
    assert process.returncode == 0, said[-20_000:]
    return said
