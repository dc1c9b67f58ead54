"""Compares the program under test with each release. It starts one cluster and then three machines, and takes half a
minute.

pytest tests/released           needs root, /dev/fuse and target/debug/litefs-py (cargo build-for-tests)
"""

from harness.fixtures import (  # noqa: F401
    make_cluster,
    pytest_collection_modifyitems,
)
