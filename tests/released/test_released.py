"""Nothing that a release offers may go away: commands, settings, routes, metrics, exit codes and packages.

tests/fixtures/released/VERSION lists what each release offers, and `tests/released/record.py` writes the list of the
next one. A failure names the line of each item that is gone or narrower. New items pass.
python/tests/test_released.py does the same for the Python packages.
"""

import pytest
from offer import ROOT, offers
from releases import RELEASED, lost, read

from harness import PROGRAM

RELEASES = sorted(path.name for path in RELEASED.iterdir())

# Differences that break no program.
HARMLESS = (
    # These were always refused, and still are with the same message. Only the help no longer lists them.
    *(
        f"litefs-py app {command} {flag}: is gone"
        for command in ("add", "update")
        for flag in ("--app-version", "--data-at")
    ),
    # test_without_mount_files_a_cluster_keeps_its_mode in tests/cluster checks the next two.
    # A cluster that exists keeps its mode, and only a new one gets files.
    "mount.files: default was false, is null",
    # The answer shares its schema with the file, but a node always answers with the mode that it has.
    '.mount.files: answers was ["boolean"], is ["boolean", "null"]',
    # With that timeout, a COMMIT could fail and be committed later. A configuration that sets it keeps it.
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
        problems += [f"{where}: {problem}" for problem in found if not problem.endswith(HARMLESS)]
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
