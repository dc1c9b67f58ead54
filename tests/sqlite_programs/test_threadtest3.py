"""SQLite's threadtest3 through the mount: many threads of one process on one database.

Its tests are for torn reads, starved checkpoints, lost schema changes, and the WAL's end under open
readers. As on the plain file system: no errors. And no checkpoint of the daemon's runs into a lock for so long
that SQLite gives it up as a broken protocol, which takes it ten seconds (bounded-answer).
"""

import pytest
from conftest import VERSIONS, run_in, same_everywhere, tiers

from harness.programs import native_library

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

CASES = [(test,) for test in TESTS]
# walthread5 first writes a WAL of a fixed size, so PERCENT cannot shorten it.
QUICK = [case for case in CASES if case != ("walthread5",)]


@pytest.mark.parametrize("test,version,is_long", tiers(QUICK, CASES))
def test_threadtest3_reports_no_errors(cluster_for, versions, test, version, is_long, tmp_path):
    cluster = cluster_for("wal")
    program = versions[version].program("threadtest3")
    has_library = (list(TESTS).index(test) + is_long * VERSIONS.index(version)) % 2 == 0
    # PERCENT scales the durations of threadtest3.
    environment = {
        "PERCENT": "60" if is_long else "5",
        "LD_PRELOAD": native_library() if has_library else "",
    }

    def on_a_plain_disk():
        return run_in(tmp_path, program, test, deadline=300, **environment).output[-1000:]

    done = run_in(cluster.leader().mount, program, test, deadline=300, **environment)
    for db in [name for name in cluster.leader().databases() if name.startswith("test")]:
        same_everywhere(cluster, db)
    for node in cluster.nodes:
        assert "locking protocol" not in node.log(), f"{node} gave up a checkpoint"
    errors = [line for line in done.output.splitlines() if line.startswith("Error: ")]
    assert done.code == 0 and not errors, (done.output[-5000:], on_a_plain_disk())
