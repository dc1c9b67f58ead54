"""Network partitions between three machines in network namespaces, with writers on all of them and a TTL of 3 s."""

import json

import pytest
from torture import run_torture

from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow

# After a cut a primary goes on for at most 4 s (src/litefs/timing.rs), and a busy machine may be late.
GIVES_UP = 4 + 0.4 * TIMEOUT_FACTOR


def partition(name, directory):
    """Cuts the links of a new cluster, and checks the result like a round of the nemesis."""
    run_torture("litefs_partitions.py", "--directory", directory, "--scenarios", name, deadline=180)
    return json.loads((directory / "partitions.json").read_text())[name]


@pytest.mark.parametrize("which", ["alone", slow("unheard"), slow("deaf")])
def test_a_partitioned_primary_stops_before_another_starts(tmp_path, which, measured):
    """one-primary, nothing-discarded, converges: what the primary acknowledged during the partition is set aside,
    and all nodes are equal afterwards. The cut is tried in both directions and in one."""
    seen = partition(f"primary-{which}", tmp_path)
    assert seen["problems"] == []
    assert seen["before"] > 20 and seen["written_after"] > 10
    assert seen["stopped_after"] < GIVES_UP
    assert seen["written_elsewhere"] > 0
    assert seen["stopped_after"] < seen["elsewhere_after"]
    lost = seen["lost"]
    assert 0 < lost["acknowledged"] == lost["kept"] <= seen["before"] + seen["written_there"]
    measured(
        f"the primary is {which}: it stopped after {seen['stopped_after']:.1f} s, another wrote after "
        f"{seen['elsewhere_after']:.1f} s; {lost['acknowledged']} rows set aside"
    )


@pytest.mark.slow
def test_a_partitioned_replica_blocks_nobody_and_catches_up(tmp_path, measured):
    seen = partition("replica-alone", tmp_path)
    assert seen["problems"] == [] and not any(seen["lost"].values())
    assert seen["written_there"] == 0
    measured(f"a replica alone: the longest pause {seen['longest_pause_elsewhere']:.2f} s")
