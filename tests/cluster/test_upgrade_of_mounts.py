"""The mounts of the release before, while each node is restarted with the other program.

LITEFS_PY_EARLIER=/path/to/that/litefs-py    `make torture PART=upgrade` builds it from history
"""

import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness import PROGRAM, DevCluster, run
from harness.applications import Program

EARLIER = os.environ.get("LITEFS_PY_EARLIER")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not EARLIER, reason="needs LITEFS_PY_EARLIER (make torture PART=upgrade)"),
]


@contextmanager
def earlier_cluster(tmp_path, monkeypatch):
    """Yields the cluster, and a function that restarts a node with a program. The mount stays, as with systemd."""
    link = tmp_path / "litefs-py"
    link.symlink_to(Path(EARLIER).resolve())
    monkeypatch.setenv("LITEFS_PY_DEV_NODE_PROGRAM", str(link))
    cluster = DevCluster(tmp_path / "dev", program=EARLIER)

    def install(node, program):
        link.unlink()
        link.symlink_to(Path(program).resolve())
        cluster.restart(node)

    try:
        yield cluster.start(), install
    finally:
        cluster.stop()
        cluster.clear()


def test_open_files_and_locks_outlive_the_upgrade_and_the_way_back(tmp_path, monkeypatch):
    with earlier_cluster(tmp_path, monkeypatch) as (cluster, install):
        node, other, _ = cluster.nodes
        cluster.create("app.db", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
        with Program(node.mount) as program, node.client("app.db") as client:
            program("import fcntl; written = open('file', 'wb', buffering=0)")
            program("fcntl.flock(written, fcntl.LOCK_EX)")
            for number, version in enumerate([PROGRAM, EARLIER, PROGRAM]):
                client.run("BEGIN IMMEDIATE")
                client.run("INSERT INTO t VALUES (?)", number)
                program(f"written.write(b'{number}')")
                install(node, version)
                client.run("COMMIT")
                assert run("flock", "-n", other.mount / "file", "true", check=False).returncode == 1
            program("written.close()")
        other.barrier()
        assert (other.mount / "file").read_text() == "012"
        assert other.sql("app.db", "SELECT x FROM t") == [[0], [1], [2]]
        assert "have to open them again" not in node.log()
