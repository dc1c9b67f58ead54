"""Fixtures of the cluster tests: real daemons, real mounts, stock SQLite clients.

    pytest tests/cluster            needs root, /dev/fuse and target/debug/litefs-py (cargo build-for-tests)
    LITEFS_PY=/path/to/litefs-py    another program
    -m slow                         the whole grids and the long runs instead (make torture)

The tests of one file share a cluster, and run in order. Nodes that a test has killed or paused are brought back
after it. No mount or process is left behind, however a test ends.
"""

import itertools
import os
import tempfile
from pathlib import Path

import pytest

from harness.backups import Target
from harness.deploys import set_backup
from harness.fixtures import (  # noqa: F401
    cluster,
    db,
    make_cluster,
    pytest_collection_modifyitems,
    settings,
    shared_cluster,
)
from harness.s3 import Minio, Relay, find_minio
from harness.shop import Shop

SHOP_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    programs = find_minio() or pytest.skip("there is no MinIO: tests/scripts/setup.sh s3")
    server = Minio(programs, tmp_path_factory.mktemp("minio"))
    try:
        yield server.create()
    finally:
        server.kill()


@pytest.fixture
def outside():
    """A directory of the machine that is not one for temporary files."""
    with tempfile.TemporaryDirectory(dir="/var/lib", prefix="litefs-py-test-") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


@pytest.fixture
def relay(s3):
    with Relay(s3.port) as relay:
        yield relay
        relay.shutdown()


@pytest.fixture
def shop(cluster):  # noqa: F811
    """A shop that is not added yet, in a cluster with a backup."""
    set_backup(cluster, Target.in_directory(cluster.directory.with_name("backup")))
    shop = Shop(cluster, next(SHOP_NUMBERS))
    yield shop
    cluster.heal()
    shop.ask("remove", "--yes")
