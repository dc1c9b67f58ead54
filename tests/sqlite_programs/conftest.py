"""Fixtures: SQLite's own programs, of three versions of SQLite, on the mount and beside it.

    pytest tests/sqlite_programs    needs what tests/cluster needs, and apt, dpkg-source, tclsh, cc, make
    -m slow                         all programs with all versions and for longer (make torture)

The first run gets and builds the programs, below target/sqlite-programs: a minute or two.
"""

import functools
import itertools
import os
import signal
import subprocess
from dataclasses import dataclass

import pytest
from source import VERSIONS, Missing, debian_source, version

from harness import Hung, die_with_parent
from harness.applications import content
from harness.fixtures import (  # noqa: F401
    SCALED_UNLINK_TIMEOUT,
    make_cluster,
    pytest_collection_modifyitems,
)
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow


def tiers(quick, everything):
    """The cases of a test whose last parameters are `version` and `is_long`. CI runs the quick ones briefly, each with
    the next version of SQLite. The slow tier runs everything with every version, and for longer."""
    return [
        *((*case, version, False) for case, version in zip(quick, itertools.cycle(VERSIONS))),
        *(slow(*case, version, True) for case in everything for version in VERSIONS),
    ]


@dataclass
class Done:
    """A program that ended by itself."""

    code: int
    output: str

    def line(self, beginning):
        """Returns the only line with this prefix."""
        (found,) = [line for line in self.output.splitlines() if line.startswith(beginning)]
        return found


def end_group(leader):
    """Ends the program together with its children, which mptester has."""
    try:
        os.killpg(leader, signal.SIGKILL)
    except ProcessLookupError:
        pass


def run_in(directory, program, *arguments, deadline=120.0, called=None, **environment):
    """Runs a program in a directory that may be a mount; raises Hung at the deadline (bounded-answer).

    `called`: its argv[0]. The directory is entered by a shell, since this process waits for whoever
    it starts until that was done."""
    script = 'cd "$1" && shift && exec -a "$1" "${@:2}"'
    command = ["bash", "-c", script, "bash", directory, called or program, program, *arguments]
    process = subprocess.Popen(
        [str(part) for part in command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
        preexec_fn=die_with_parent,
        env={**os.environ, "TIMEOUT_FACTOR": str(TIMEOUT_FACTOR), **environment},
    )
    try:
        output, _ = process.communicate(timeout=deadline * TIMEOUT_FACTOR)
    except subprocess.TimeoutExpired:
        end_group(process.pid)
        raise Hung(f"{program} {arguments} in {directory}: no end in {deadline} s") from None
    finally:
        end_group(process.pid)
    return Done(process.returncode, output)


def same_everywhere(cluster, db, plain=None):
    """converges, one-history: sound and equal on all nodes; and as on the plain file system."""
    cluster.same(db)
    if plain is not None:
        assert content(cluster.nodes[0].db(db)) == content(plain), f"{db}: not as {plain}"


def longest_lock_wait(node):
    """A program without a busy timeout fails unless its node gets the write lock within lock_wait."""
    return node.changed(write={"lock_wait": "1s"})


def or_skip(make):
    try:
        return make()
    except Missing as why:
        pytest.skip(f"SQLite's own programs cannot be had: {why}")


@pytest.fixture(scope="session")
def source():
    """Debian's source of SQLite."""
    return or_skip(debian_source) / "source"


@pytest.fixture(scope="session")
def versions():
    """The three versions, by name."""
    return or_skip(lambda: {name: version(name) for name in VERSIONS})


@pytest.fixture(params=VERSIONS)
def sqlite(versions, request):
    """Each version in turn."""
    return versions[request.param]


@pytest.fixture(scope="module")
def cluster_for(make_cluster):  # noqa: F811 (the imported fixture)
    """The three nodes for a journal mode: as they are by default for WAL, else with `journal: any`."""

    @functools.cache
    def cluster(any_journal):
        journal = {"journal: wal": "journal: any"} if any_journal else {}
        return make_cluster(settings=SCALED_UNLINK_TIMEOUT | journal)

    return lambda journal: cluster(journal != "wal")
