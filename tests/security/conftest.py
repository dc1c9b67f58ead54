"""Fixtures of the security tests: a cluster in network namespaces, and who attacks it from outside.

pytest tests/security           needs root, /dev/fuse, ip, nsenter and nft
LITEFS_PY=/path/to/litefs-py    another program than target/debug/litefs-py
"""

import resource
import shutil

import pytest
from fenced import Fenced, Watch

from harness import LOG_SCHEMA, wait_for
from harness.certificates import Authority
from harness.fixtures import (  # noqa: F401
    pytest_collection_modifyitems,
)

# The most memory that an attack may cost a node, in MiB. Giving an attacker what it asks for would cost hundreds.
MEMORY = 96
# The number of log lines that one kind of attack may cause: one at first, and one every ten seconds.
LINES = 3


@pytest.fixture(scope="session")
def fenced(tmp_path_factory):
    for program in ("ip", "nsenter", "nft", "openssl"):
        if shutil.which(program) is None:
            pytest.skip(f"there is no {program}")
    # For thousands of connections.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 16384), hard))
    cluster = Fenced(tmp_path_factory.mktemp("fenced") / "dev")
    try:
        cluster.start()
        cluster.create("app.db", "PRAGMA journal_mode = wal", *LOG_SCHEMA)
        yield cluster
        assert not cluster.dead()
        cluster.same("app.db")
    finally:
        cluster.clear()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert not cluster.leftovers()


@pytest.fixture(scope="session")
def writers(fenced):
    """Applications that write all the time, on two nodes."""
    with fenced.writing("app.db", *fenced.nodes[:2], pause=0.05) as writers:
        yield writers


@pytest.fixture
def attack(fenced, writers, measured, request):
    """Checks that an attack does not stop commits, end a node, use much memory or fill the log. Yields the object
    that watches the nodes."""
    with Watch(fenced) as watch:
        yield watch
    end = watch.began + watch.seconds
    wait_for(lambda: all(w.after(end) for w in writers), 10, "a commit after the attack")
    gap = max(w.gap(watch.began) for w in writers)
    during = sum(w.after(watch.began) for w in writers)
    measured(
        f"{request.node.name}: {watch.seconds:.1f} s, {during} commits, longest pause {gap:.2f} s, "
        f"memory +{watch.grown():.1f} MiB"
    )
    assert not fenced.dead(), "a node ended"
    assert [w.failures() for w in writers] == [[], []]
    assert watch.grown() < MEMORY
    for node in fenced.nodes:
        refusals = [line for line in watch.lines(node) if " WARN " in line or " ERROR " in line]
        assert len(refusals) <= LINES + watch.seconds / 10, refusals[:20]


@pytest.fixture(scope="session")
def authority(fenced):
    """The cluster's own CA."""
    return Authority(fenced.directory / "ca")
