"""Builds the flake's checks, wheels and container image in Nix's sandbox, with this machine's compilers (sandbox/). It compiles the crates
four times. `make torture PART=nix` runs it."""

import os
import shutil
import subprocess
import sys

import pytest
from conftest import ROOT, copy_checkout, named_nixpkgs, need
from sandbox import Sandbox
from sandbox.lent import TOOLS

from harness import run

# It runs without the checkout: a row from each node is still there when the leader has been killed.
CLUSTER = """
import sys
from contextlib import closing

import litefs_django, litefs_fastapi, litefs_py
from litefs_py.cluster import Cluster

for path in (litefs_django.__file__, litefs_fastapi.__file__, litefs_py.__file__, litefs_py.find_program()):
    assert str(path).startswith(sys.prefix), path
with Cluster("cluster") as cluster:
    for node in cluster.nodes:
        with closing(node.connect("app.db")) as connection, connection:
            connection.execute("CREATE TABLE IF NOT EXISTS t(a)")
            connection.execute("INSERT INTO t VALUES (1)")
    cluster.kill(cluster.leader())
    leader = cluster.leader()
    leader.mount.barrier()
    with closing(leader.connect("app.db")) as connection:
        print(connection.execute("SELECT count(*) FROM t").fetchone()[0])
    cluster.heal()
"""


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory):
    nixpkgs = named_nixpkgs()
    need(root=True, fuse=True)
    directory = tmp_path_factory.mktemp("sandbox")
    return Sandbox(nixpkgs, copy_checkout(directory / "source"), directory)


@pytest.mark.parametrize("name", ["lint", "package", "python-tests", "tests", "clippy"])
def test_each_check_without_machines_passes(sandbox, name):
    sandbox.build(f"checks.{name}")


def test_the_manual_is_built(sandbox):
    assert (sandbox.build("packages.docs") / "share/doc/litefs-py/internals/nix.md").exists()


def test_a_cluster_runs_from_the_wheels(sandbox, tmp_path):
    wheels = [
        sandbox.outside(link.readlink()) for link in sandbox.build("packages.wheels").iterdir()
    ]
    assert len(wheels) == 3
    python = tmp_path / "venv/bin/python"
    run(TOOLS / "nix-python/bin/python", "-m", "venv", tmp_path / "venv")
    run(python, "-m", "pip", "install", "--no-index", "--no-deps", *wheels)
    for program in ("bin/litefs-py", "lib/litefs-py/litefs"):
        assert (
            "INTERP" not in run("readelf", "--program-headers", tmp_path / "venv" / program).stdout
        )
    (dependencies,) = (TOOLS / "nix-python-packages").resolve().glob("lib/*/site-packages")
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(dependencies)}
    done = subprocess.run(
        [python, "-c", CLUSTER],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert (done.returncode, done.stdout) == (0, "3\n"), done.stderr


def test_the_container_image_fails_over_under_docker(sandbox, tmp_path):
    """The scenario takes the newest image and package of a directory. It does not start the package's node."""
    shutil.copy(sandbox.build("packages.container"), tmp_path / "litefs-py_nix.oci.tar")
    program = sandbox.build("packages.static") / "bin/litefs-py"
    paths = {"LITEFS_PY_PACKAGES": str(tmp_path), "LITEFS_PY_STATIC": str(program)}
    environment = os.environ | paths | {"LITEFS_PY_PACKED": "1"}
    run(sys.executable, ROOT / "images/packaging/deb.py", env=environment, deadline=120)
    scenario = [ROOT / "tests/scripts/isolated", sys.executable, ROOT / "vm-tests/run"]
    done = run(*scenario, "node_in_compose", env=environment, deadline=900)
    assert "1 passed, 0 failed" in done.stdout
