"""Test suites of file systems on the mount. `tests/scripts/setup.sh posix` installs them, and `make torture` runs them."""

import pytest

from harness import ROOT
from harness.fixtures import (  # noqa: F401
    cluster,
    make_cluster,
    pytest_collection_modifyitems,
    settings,
    shared_cluster,
)


@pytest.fixture
def tool():
    def find(name):
        path = ROOT / "target" / "tools" / "bin" / name
        assert path.exists(), f"there is no {name}: tests/scripts/setup.sh posix"
        return path

    return find
