"""SQLite's threadtest3 through the mount: many threads of one process on one database.

Its tests are for torn reads, starved checkpoints, lost schema changes, and the WAL's end under open
readers. As on the plain file system: no errors. And no checkpoint of the daemon's runs into a lock for so long
that SQLite gives it up as a broken protocol, which takes it ten seconds (bounded-answer).
"""

import time

import pytest
from conftest import SLOW, VERSIONS, run_in, same_everywhere

from harness.programs import native_library

# The percentage of threadtest3's own durations, which are 1 to 60 seconds.
PERCENT = 60 if SLOW else 5

# The full duration of each test, in seconds.
TESTS = {
    "walthread1": 20,
    "walthread2": 20,
    "walthread3": 20,
    "walthread4": 20,
    "walthread5": 1,
    "cgt_pager_1": 0,
    "dynamic_triggers": 20,
    "checkpoint_starvation_1": 10,
    "checkpoint_starvation_2": 10,
    "create_drop_index_1": 10,
    "lookaside1": 10,
    "vacuum1": 10,
    "stress1": 10,
    "stress2": 60,
    "shared1": 10,
}

CASES = (
    [(test, version) for version in VERSIONS for test in TESTS]
    if SLOW
    else [(test, VERSIONS[number % 3]) for number, test in enumerate(TESTS)]
)


@pytest.mark.parametrize("test,version", CASES, ids=lambda part: part)
def test_threadtest3_reports_no_errors(cluster_for, versions, measured, test, version, tmp_path):
    cluster = cluster_for("wal")
    program = versions[version].program("threadtest3")
    library = native_library() if CASES.index((test, version)) % 2 == 0 else ""

    def run(folder):
        began = time.monotonic()
        done = run_in(folder, program, test, PERCENT=str(PERCENT), LD_PRELOAD=library, deadline=300)
        return done, time.monotonic() - began

    plain, seconds = run(tmp_path)
    assert plain.code == 0, plain.output[-5000:]
    mount = cluster.leader().mount
    done, longer = run(mount)
    measured(
        f"threadtest3 {test}, SQLite {versions[version].number}: {seconds:.1f} s, {longer:.1f} s"
    )
    for db in [name for name in cluster.leader().databases() if name.startswith("test")]:
        same_everywhere(cluster, db)
    for node in cluster.nodes:
        assert "locking protocol" not in node.log(), f"{node} gave up a checkpoint"
    errors = [line for line in done.output.splitlines() if line.startswith("Error: ")]
    assert done.code == 0 and not errors, done.output[-5000:]
