"""Fixtures for pytest: the skips, and clusters by `litefs-py dev`.

The conftest.py of each directory imports those that its tests use.
"""

from contextlib import contextmanager

import pytest

from harness.dev_cluster import DevCluster
from harness.processes import TIMEOUT_FACTOR
from harness.programs import why_no_cluster

# Settings for tests in which the daemon's switch of a new database to WAL mode may not time out.
SCALED_UNLINK_TIMEOUT = {
    "unlink_timeout: 2s": f"unlink_timeout: {min(round(2 * TIMEOUT_FACTOR), 15)}s"
}


def pytest_collection_modifyitems(items):
    if reason := why_no_cluster():
        for item in items:
            item.add_marker(pytest.mark.skip(reason=reason))


@contextmanager
def taking_down():
    """Yields a list of clusters, and stops them at the end. They must leave no mount or process behind."""
    clusters, problems = [], []
    yield clusters
    for cluster in clusters:
        try:
            code = cluster.stop()
            problems += [f"litefs-py dev ended with {code}"] if code else []
            problems += cluster.leftovers()
        finally:
            cluster.clear()
    assert not problems, f"left behind: {problems}"


@pytest.fixture(scope="module")
def make_cluster(tmp_path_factory):
    """Starts clusters, and takes them down after the file's last test."""

    def make(settings=None, **options):
        directory = tmp_path_factory.mktemp("cluster") / "dev"
        clusters.append(DevCluster(directory, settings=settings, **options))
        return clusters[-1].start()

    with taking_down() as clusters:
        yield make


@pytest.fixture(scope="module")
def settings():
    """The lines to replace in the nodes' configuration. A test file may override this fixture."""
    return {}


@pytest.fixture(scope="module")
def shared_cluster(make_cluster, settings):
    return make_cluster(settings=settings)


@pytest.fixture
def cluster(shared_cluster):
    """A cluster of three nodes that is healed before and after each test."""
    shared_cluster.heal()
    yield shared_cluster
    shared_cluster.heal()


def database_name(request):
    """Returns a database name that is unique to this test, because tests share a cluster."""
    return f"{request.node.name.translate(str.maketrans('[]/ ', '----'))}.db"


db = pytest.fixture(database_name)
