"""Real applications with their whole directory on the mount. `tests/scripts/setup.sh applications` installs them, and
`make torture` runs them. Their network has only the loopback interface (harness/plugin.py)."""

import pytest
from failover import Site

from harness.fixtures import make_cluster, pytest_collection_modifyitems  # noqa: F401


@pytest.fixture
def site(make_cluster, tmp_path):  # noqa: F811
    """Each test has a cluster of its own, because a node that was lost never returns."""
    site = Site(make_cluster(), tmp_path / "application.log")
    yield site
    site.close()
