"""Holds what a release offers against the program under test; one cluster, then three machines; half a minute.

pytest tests/released           needs root, /dev/fuse and target/debug/litefs-py (cargo build-for-tests)
"""

from harness.fixtures import (  # noqa: F401
    make_cluster,
    pytest_collection_modifyitems,
)
