"""Tests of folders and ordinary files on the mount. They need what those in tests/cluster need."""

import zlib
from contextlib import ExitStack

import pytest

from harness import run
from harness.applications import Program
from harness.fixtures import (  # noqa: F401
    cluster,
    make_cluster,
    pytest_collection_modifyitems,
    settings,
    shared_cluster,
)


@pytest.fixture
def settle(cluster):  # noqa: F811
    """Waits until all running nodes show all that was committed."""
    return lambda: [node.barrier() for node in cluster.running()]


@pytest.fixture
def folder(cluster, settle, request):  # noqa: F811
    """The name of a folder on the mount, of this test's own."""
    name = f"test-{zlib.crc32(request.node.name.encode()):08x}"
    run("mkdir", cluster.leader().mount / name)
    settle()
    return name


@pytest.fixture
def program_in():
    with ExitStack() as programs:
        yield lambda folder: programs.enter_context(Program(folder))


@pytest.fixture
def program_on(folder, program_in):
    def start(node):
        program = program_in(node.mount / folder)
        program.node = node
        program("None")
        return program

    return start


@pytest.fixture
def programs(cluster, program_on):  # noqa: F811
    """One on each node. That of the leader is the last."""
    return [program_on(node) for node in [*cluster.followers(), cluster.leader()]]
