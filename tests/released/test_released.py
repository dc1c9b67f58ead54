"""Nothing that a release offers goes away: commands, settings, routes, metrics, exit codes, packages.

tests/fixtures/released/VERSION has what each release offers, one thing a line; `tests/released/record.py`
writes the next one's. What is gone or narrower is named by its line there; what is new passes. The Python
packages' part is python/tests/test_released.py.
"""

import pytest
from offer import ROOT, offers
from releases import RELEASED, lost, read

from harness import PROGRAM

RELEASES = sorted(path.name for path in RELEASED.iterdir())

# Differences that break no program. test_a_configuration_without_mount_files in tests/cluster checks both reasons.
HARMLESS = (
    # A cluster that exists keeps its mode, and only a new one gets files.
    "mount.files: default was false, is null",
    # The answer shares its schema with the file, but a node always answers with the mode that it has.
    '.mount.files: answers was ["boolean"], is ["boolean", "null"]',
)


@pytest.fixture(scope="module")
def offered(make_cluster):
    """What the program under test offers; asked once for all releases."""
    return offers(PROGRAM, make_cluster())


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_of_a_release_is_gone(release, offered):
    problems = []
    for kind, now in offered.items():
        path = RELEASED / release / f"{kind}.json"
        where = path.relative_to(ROOT)
        found = lost(read(path), now)
        problems += [f"{where}: {problem}" for problem in found if not problem.endswith(HARMLESS)]
    assert not problems, "\n" + "\n".join(problems)


def test_what_would_be_seen():
    """One thing of each kind that may happen to something that was released."""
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
