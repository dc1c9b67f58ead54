"""Short rounds of real processes under a nemesis. Their seeds are fixed, so that the faults are the same
each time; `run.py --seed N` replays any other."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness import isolation, run
from harness.processes import TIMEOUT_FACTOR
from harness.programs import newest_build
from harness.tiers import slow

HERE = Path(__file__).parent
# The longest that a round may take beyond its faults: setting up, healing, checking.
BEYOND = 240
# Faults of members and disks take longer than a kill, so a round has fewer of them.
MEMBERS_AND_DISKS = "guest,demoted,removed,wiped,rot-while-stopped,rot-while-running,disk-full"


@pytest.mark.parametrize("seconds", [8, slow(25)])
@pytest.mark.parametrize(
    ("which", "first", "least"),
    [
        pytest.param(["--without", MEMBERS_AND_DISKS], "cut-in-close,lease-ends", 5, id="processes-and-network"),
        slow(["--faults", MEMBERS_AND_DISKS], "machine-lost", 3, id="members-and-disks"),
        slow(["--without", MEMBERS_AND_DISKS, "--write-behind"], "machine-lost", 5, id="write-behind"),
    ],
)  # fmt: skip
def test_the_promises_hold_under_a_nemesis(tmp_path, seconds, which, first, least):
    """no-lost-ack, one-history, invisible-until-committed, caught-up, bounded-answer, readers-go-on,
    converges, newest-wins, written-back, lock-protects: what the clients recorded is judged by the checker."""
    if reason := isolation.why_not(newest_build()):
        pytest.skip(reason)
    directory = tmp_path / "run"
    arguments = ["--seed", 1, "--nodes", 3, "--seconds", seconds, "--directory", directory]
    arguments += [*which, "--first", first, "--faults-min", least]
    process = subprocess.Popen(
        [sys.executable, str(HERE / "run.py"), *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "PYTHONUNBUFFERED": "1"},
    )
    try:
        said, _ = process.communicate(timeout=seconds + BEYOND * TIMEOUT_FACTOR)
    finally:
        # Its namespaces end with it, and all that is in them.
        process.kill()
        process.wait()
    assert process.returncode == 0, said[-20_000:]
    report = json.loads((directory / "report.json").read_text())
    assert report["problems"] == []
    assert report["faults_total"] >= least, said
    assert report["transactions"]["acknowledged"] > 500 / TIMEOUT_FACTOR, said
    assert (directory / "timeline.svg").read_text().startswith("<svg")
    assert (report["lost"], report["duplicated"]) == (0, 0)


def test_an_operator_who_wipes_all_machines_in_turn_loses_nothing(tmp_path):
    """An operator wipes one machine after the other, and no data is lost."""
    if reason := isolation.why_not(newest_build()):
        pytest.skip(reason)
    options = ["--procedures", "wipe-in-turn", "--seed", 1, "--directory", tmp_path]
    done = run(sys.executable, HERE / "operator_run.py", *options, check=False, deadline=BEYOND)
    assert done.returncode == 0, done.stderr + done.stdout


@pytest.mark.parametrize(
    "faults",
    [["lost client link", "stall of 3 s"], slow(["hung disk", "loss, third node 70 ms away"])],
)
def test_the_application_is_as_available_as_promised_under_half_faults(tmp_path, faults):
    """do-no-harm, route-around. The lease is longer than the default, because the machine is busy."""
    if reason := isolation.why_not(newest_build()):
        pytest.skip(reason)
    options = ["--seed", 1, "--directory", tmp_path, "--lease", "6s", "--faults", *faults]
    done = run(sys.executable, HERE / "half_faults.py", *options, check=False, deadline=BEYOND)
    assert done.stdout.endswith("2 passed, 0 failed, 0 skipped\n"), done.stderr + done.stdout
