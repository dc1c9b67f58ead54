"""Nothing that a release offers may go away: commands, settings, routes, metrics, exit codes and packages.

tests/fixtures/released/VERSION lists what a release from 0.4.0 on offers, and `tests/released/record.py` writes the list of the
next one. A failure names the line of each item that is gone or narrower. New items pass.
python/tests/test_released.py does the same for the Python packages.
"""

import pytest
from offer import ROOT, offers
from releases import RELEASED, lost, read

from harness import PROGRAM

RELEASES = sorted(path.parent.name for path in RELEASED.glob("*/commands.json"))

# The breaks that were made on purpose. The changelog has an upgrade step for each.
INTENDED = (
    "services.litefs-py.applications: is gone",
    "services.litefs-py.users: is gone",
    ".holds_clients: is gone",
    'write.commit_timeout: default was "15s", is "never"',
)


@pytest.fixture(scope="module")
def offered(make_cluster):
    """The interface of the program under test, which is collected once for all releases."""
    return offers(PROGRAM, make_cluster())


@pytest.mark.parametrize("release", RELEASES)
def test_no_released_interface_is_gone(release, offered):
    problems = []
    for kind, now in offered.items():
        path = RELEASED / release / f"{kind}.json"
        where = path.relative_to(ROOT)
        found = lost(read(path), now)
        problems += [f"{where}: {problem}" for problem in found if not problem.endswith(INTENDED)]
    assert not problems, "\n" + "\n".join(problems)


def test_each_kind_of_incompatible_change_is_detected():
    old = {
        "a": {},
        "a --gone": {"required": False},
        "a --same": {"required": False, "short": "-s", "choices": ["x", "y"], "default": "x"},
        "a answer": {"answers": ["string"], "always": True, "labels": ["l"]},
    }
    assert lost(old, {**old, "b": {}, "b --must": {"required": True}, "a --more": {}}) == []
    changes = {
        "a --same": {"required": True, "short": None, "choices": ["x"], "default": "y"},
        "a answer": {"answers": ["null", "string"], "always": False, "labels": []},
        "a --must": {"required": True},
    }
    new = {**old, **changes}
    del new["a --gone"]
    assert [line.split(" was ")[0] for line in lost(old, new)] == [
        "a --gone: is gone",
        *(f"a --same: {fact}" for fact in ("choices", "default", "required", "short")),
        *(f"a answer: {fact}" for fact in ("always", "answers", "labels")),
        "a --must: is new and required, so what worked without it fails",
    ]
