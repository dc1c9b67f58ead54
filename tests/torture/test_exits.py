"""The nemesis excuses only those exits of a node that it knows or has provoked."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from supervised import SupervisedNode  # noqa: E402
from version_faults import is_known_exit  # noqa: E402

MISSING = "12:00:00 ERROR storage: stopping to recover from the log error=its entry is missing\n"
OTHER = "12:00:01 ERROR notify: the kernel refused a cache notification\n"


@pytest.mark.parametrize(
    ("version", "before_start", "since_start", "is_known"),
    [
        ("0.2.0", "", MISSING + 50 * OTHER, True),
        ("0.3.0", "", MISSING, False),
        ("0.2.0", MISSING, OTHER, False),
    ],
    ids=["known", "another version", "an earlier start"],
)
def test_a_known_exit(tmp_path, version, before_start, since_start, is_known):
    program = tmp_path / "litefs-py"
    program.write_text(f"#!/bin/sh\necho 'litefs-py {version} (105d7ca)'\n")
    program.chmod(0o755)
    (tmp_path / "log").write_text(before_start + since_start)
    node = SupervisedNode(tmp_path.parent, tmp_path.name, program)
    node.log_start_bytes = len(before_start)
    assert is_known_exit({"program": str(program), "errors": node.errors()}) is is_known


@pytest.mark.parametrize(
    ("expected", "is_allowed"), [(None, False), ("a.db: diverged", True), ("b.db: diverged", False)]
)
def test_an_exit_after_an_expected_error(tmp_path, expected, is_allowed):
    (tmp_path / "log").write_text("12:00:00 ERROR storage: applying failed error=a.db: diverged\n")
    node = SupervisedNode(tmp_path.parent, tmp_path.name)
    node.expected_error = expected
    assert node.is_exit_allowed() is is_allowed
