"""The nemesis excuses only those exits of a node that it has provoked."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from supervised import SupervisedNode  # noqa: E402


@pytest.mark.parametrize(
    ("expected", "is_allowed"), [(None, False), ("a.db: diverged", True), ("b.db: diverged", False)]
)
def test_an_exit_after_an_expected_error(tmp_path, expected, is_allowed):
    (tmp_path / "log").write_text("12:00:00 ERROR storage: applying failed error=a.db: diverged\n")
    node = SupervisedNode(tmp_path.parent, tmp_path.name)
    node.expected_error = expected
    assert node.is_exit_allowed() is is_allowed
