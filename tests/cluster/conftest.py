"""Fixtures of the cluster tests: real daemons, real mounts, stock SQLite clients.

    pytest tests/cluster            needs root, /dev/fuse and target/debug/litefs-py (cargo build-for-tests)
    LITEFS_PY=/path/to/litefs-py    another program
    -m slow                         the whole grids and the long runs instead (make torture)

The tests of one file share a cluster, and run in order. Nodes that a test has killed or paused are brought back
after it. No mount or process is left behind, however a test ends.
"""

from harness.fixtures import (  # noqa: F401
    cluster,
    db,
    make_cluster,
    pytest_collection_modifyitems,
    settings,
    shared_cluster,
)
