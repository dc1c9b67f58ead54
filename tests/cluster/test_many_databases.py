"""Hundreds of databases: the resources of an idle one, and what a deleted one leaves behind."""

import re
import sys
from pathlib import Path

import pytest

from harness import run, wait_for
from harness.tiers import slow

# If the disk stalls for seconds, the outcome of a COMMIT is unknown. A retry then finds the result or creates it.
MAKE = """
import sqlite3, sys
for number in range(int(sys.argv[2])):
    for tries_left in reversed(range(5)):
        connection = sqlite3.connect(f"{sys.argv[1]}/passing{number}.db", timeout=20)
        try:
            connection.execute("CREATE TABLE IF NOT EXISTS t(x)")
            connection.execute("INSERT INTO t VALUES (?)", (number,))
            connection.commit()
            break
        except sqlite3.OperationalError:
            if not tries_left:
                raise
        finally:
            connection.close()
"""

REMOVE = """
import pathlib, sys
for path in pathlib.Path(sys.argv[1]).glob("passing*.db"):
    path.unlink()
"""


def held(node):
    """Open files, mappings of databases and threads of the daemon."""
    process = Path(f"/proc/{node.pid}")
    mapped = re.findall(r"/shm-\d+", (process / "maps").read_text())
    threads = int(re.search(r"Threads:\s+(\d+)", (process / "status").read_text())[1])
    return len(list((process / "fd").iterdir())), len(mapped), threads


@pytest.mark.parametrize("count", [40, slow(200)])
def test_idle_databases_use_few_resources_and_deleted_ones_none(cluster, count):
    """The files of a database are closed when nobody uses it, and those of a deleted one are gone."""
    files, mapped, _ = zip(*map(held, cluster.nodes), strict=True)
    resident = []
    for round in range(2):
        maker, remover = cluster.nodes[round], cluster.nodes[round - 1]
        run(sys.executable, "-c", MAKE, maker.mount, count, deadline=120)
        for node in cluster.nodes:
            node.barrier()
            assert len(run("ls", node.mount).stdout.split()) >= count
        for number, node in enumerate(cluster.nodes):
            wait_for(
                lambda node=node, number=number: held(node)[0] < files[number] + 50,
                what=f"{node} closes them: {held(node)}, before {files[number]}",
            )
        run(sys.executable, "-c", REMOVE, remover.mount, deadline=120)
        for number, node in enumerate(cluster.nodes):
            node.barrier()
            wait_for(
                lambda node=node, number=number: (
                    held(node)[0] < files[number] + 20
                    and held(node)[1] <= mapped[number] + 5
                    and held(node)[2] < 100
                ),
                what=f"nothing is left on {node}: {held(node)}, before {files[number]}",
            )
            assert "passing" not in run("ls", node.mount).stdout
        resident.append([node.resident() for node in cluster.nodes])
    for before, after in zip(*resident, strict=True):
        assert after < before + 30e6, "memory grows with each database that comes and goes"


def test_the_file_of_a_closed_database_is_complete(cluster, db, tmp_path):
    """As after SQLite's last close, a `cp` of the `.db` file has every row, on each node."""
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    for rows, writer in enumerate(cluster.nodes, 1):
        writer.sql(db, "INSERT INTO t VALUES (hex(randomblob(5000)))")
        for node in cluster.nodes:
            node.barrier()
            # An empty WAL has a header without a salt.
            wait_for(
                lambda node=node: run("stat", "-c", "%s", node.db(f"{db}-wal")).stdout == "16\n",
                deadline=5,
                what=f"the WAL is empty on {node}",
            )
            copy = tmp_path / f"{rows}-{node}.db"
            run("cp", node.db(db), copy)
            found = run("sqlite3", copy, "PRAGMA integrity_check; SELECT count(*) FROM t").stdout
            assert found == f"ok\n{rows}\n", f"{node} after a write on {writer}"
