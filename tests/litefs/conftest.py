"""Fixtures of the tests of `engine: litefs`: a real LiteFS, real daemons, real mounts.

    tests/scripts/setup.sh litefs && pytest tests/litefs

Without a LiteFS (that variable, or on PATH) they are skipped, and counted.
"""

import pytest

from harness import LOG_SCHEMA, DevCluster, fixtures
from harness.fixtures import (  # noqa: F401
    cluster,
    database_name,
    taking_down,
)
from harness.programs import find_litefs


def pytest_collection_modifyitems(items):
    fixtures.pytest_collection_modifyitems(items)
    reason = find_litefs()[1]
    if reason:
        for item in items:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="session")
def litefs():
    return find_litefs()[0]


@pytest.fixture(scope="module")
def make_cluster(tmp_path_factory, litefs):
    """Starts clusters, and takes them down after the file's last test."""

    def make(**options):
        directory = tmp_path_factory.mktemp("litefs") / "dev"
        clusters.append(DevCluster(directory, litefs=litefs, **options))
        return clusters[-1].start()

    with taking_down() as clusters:
        yield make


@pytest.fixture(scope="module")
def shared_cluster(make_cluster):
    return make_cluster()


@pytest.fixture
def db(request, cluster):  # noqa: F811 (the imported fixture)
    """A database of this test's own, on every node."""
    name = database_name(request)
    cluster.create(name, *LOG_SCHEMA)
    return name
