"""The packages keep every name that the manual of a release shows.

tools/offer.py defines those names. tests/released describes the comparison, and how to add the next release.
"""

import subprocess
import sys
from pathlib import Path

import pytest

PYTHON = Path(__file__).resolve().parents[1]
sys.path.append(str(PYTHON.parent / "tests" / "released"))

from releases import RELEASED, lost, read  # noqa: E402


@pytest.fixture(scope="module")
def offered(tmp_path_factory):
    """Runs in a separate process, which needs its own Django settings."""
    file = tmp_path_factory.mktemp("released") / "python.json"
    subprocess.run([sys.executable, PYTHON / "tools" / "offer.py", file], check=True)
    return read(file)


@pytest.mark.parametrize(
    "path", sorted(RELEASED.glob("*/python.json")), ids=lambda p: p.parent.name
)
def test_nothing_of_a_release_is_gone(path, offered):
    problems = lost(read(path), offered)
    assert not problems, "\n" + "\n".join(f"{path}: {problem}" for problem in problems)
