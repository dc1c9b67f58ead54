"""A pytest plugin that starts real clusters on this machine. pytest loads it once `litefs-py` is installed.

    def test_survives(litefs_cluster):
        with litefs_cluster.leader().connect("app.db") as connection:
            connection.execute("CREATE TABLE t(x)")
        litefs_cluster.kill(litefs_cluster.leader())
        …

`litefs_cluster` (`litefs_py.cluster.Cluster`) has three nodes, which all tests of a session share. It is healed
before each test, and each test should use its own database (`litefs_database` provides a name). `litefs_node` is the
leader of a single-node cluster. `litefs_primary_cluster` has three nodes with LiteFS as the engine, where only the
primary writes. Without FUSE or the program, these tests are skipped with the reason.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import pytest

if TYPE_CHECKING:
    from litefs_py.adapters.cluster import Cluster, ClusterNode


Engine = Literal["embedded", "litefs"]


def why_not(engine: Engine = "embedded") -> str | None:
    """Returns why no cluster can run on this machine, or None if one can."""
    from litefs_py.adapters.binary import find_litefs, find_program, unsupported_system
    from litefs_py.domain.errors import BinaryNotFound

    if reason := unsupported_system():
        return reason
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        return "no /dev/fuse that this user may open"
    try:
        find_program()
        if engine == "litefs":
            find_litefs()
    except BinaryNotFound as error:
        return str(error)
    return None


def _start(directory: Path, nodes: int, engine: Engine = "embedded") -> Iterator[Cluster]:
    from litefs_py.adapters.cluster import Cluster

    reason = why_not(engine)
    if reason:
        pytest.skip(reason)
    cluster = Cluster(directory, nodes, engine=engine)
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@pytest.fixture(scope="session")
def litefs_shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The cluster behind `litefs_cluster`, for fixtures with a wider scope. They must leave it healthy."""
    yield from _start(tmp_path_factory.mktemp("litefs") / "three", 3)


@pytest.fixture
def litefs_cluster(litefs_shared_cluster: Cluster) -> Iterator[Cluster]:
    """Three nodes, which are healed before and after each test."""
    litefs_shared_cluster.heal()
    yield litefs_shared_cluster
    litefs_shared_cluster.heal()


@pytest.fixture(scope="session")
def litefs_shared_primary_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The cluster behind `litefs_primary_cluster`."""
    yield from _start(tmp_path_factory.mktemp("litefs") / "primary", 3, "litefs")


@pytest.fixture
def litefs_primary_cluster(litefs_shared_primary_cluster: Cluster) -> Iterator[Cluster]:
    """Three nodes with LiteFS as the engine: only `leader()` writes."""
    litefs_shared_primary_cluster.heal()
    yield litefs_shared_primary_cluster
    litefs_shared_primary_cluster.heal()


@pytest.fixture(scope="session")
def litefs_shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The cluster of one behind `litefs_node`."""
    yield from _start(tmp_path_factory.mktemp("litefs") / "one", 1)


@pytest.fixture
def litefs_node(litefs_shared_node: Cluster) -> ClusterNode:
    """The node of a single-node cluster. It starts quickly, and suffices for tests without failures."""
    litefs_shared_node.heal()
    return litefs_shared_node.leader()


@pytest.fixture
def litefs_database(request: pytest.FixtureRequest) -> str:
    """A database name that is unique to this test, so that tests can share a cluster."""
    digest = hashlib.sha256(request.node.nodeid.encode()).hexdigest()[:8]
    return re.sub(r"[^A-Za-z0-9_-]+", "-", request.node.name)[:80] + f"-{digest}.db"
