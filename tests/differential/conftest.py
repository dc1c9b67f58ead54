"""Two real programs use one file, in a local directory and on the mount, and the two runs are compared.

pytest tests/differential                                  the cases of CI
LITEFS_PY_SEEDS=0..10 pytest tests/differential -m ""      every pair and arrangement with these seeds

They need what the tests in tests/cluster need, and restic.
"""

from harness.fixtures import (  # noqa: F401
    make_cluster,
    pytest_collection_modifyitems,
)
