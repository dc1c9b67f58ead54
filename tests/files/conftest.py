"""Tests of a mount with `mount.files`. They need what those in tests/cluster need."""

import subprocess
import sys
import textwrap
import zlib
from contextlib import ExitStack

import pytest

from harness import LONG, Client, die_with_parent, file_client, run
from harness.fixtures import (  # noqa: F401
    cluster,
    make_cluster,
    pytest_collection_modifyitems,
    pytest_terminal_summary,
)


class Program(Client):
    """file_client.py. A call runs code there, and must succeed."""

    def __init__(self, folder):
        self.folder, self.unread = folder, b""
        self.process = subprocess.Popen(
            [sys.executable, file_client.__file__, folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            preexec_fn=die_with_parent,
        )

    def begin(self, code):
        self.start(code=textwrap.dedent(code))

    def answer(self, code, deadline=LONG):
        self.begin(code)
        return self.finish(deadline)

    def __call__(self, code, deadline=LONG):
        answer = self.answer(code, deadline)
        assert "errno" not in answer, f"{code}: {answer}"
        return answer["value"]

    def errno(self, code):
        return self.answer(code).get("errno")

    def sh(self, script, **options):
        return run("bash", "-euc", f'cd "$0"; {script}', self.folder, **options)


@pytest.fixture(scope="module")
def shared_cluster(make_cluster):  # noqa: F811
    return make_cluster(files=True)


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
