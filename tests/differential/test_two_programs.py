"""no-lost-ack for any program: a call on the mount succeeds only if it does what it does on a local disk.

Two programs take turns on one file, as a plan (plans.py) says. The second one runs on the same node or on another, and has
either the directory, or only the file, bound as into a container. Each plan runs in a local directory and then on the mount,
with a barrier before each call. At the end, a third node reads the file. verdicts.py says when a run has failed. Plans leave
out what loses data on a disk too, such as two WALs for one bound file.

CI runs one seed, and each pair of programs in at least one of the four arrangements. `make torture` runs all four with three
new seeds. When a plan fails, add it to `KNOWN` without the calls that do not matter.
"""

import os
from functools import partial

import pytest
from copiers import COPIERS, create_repository
from plans import Plan, parse, random_plan
from runs import Disk, Mount, carry_out
from stores import STORES
from verdicts import fault, first_loss, must_succeed, table

from harness.fixtures import SCALED_UNLINK_TIMEOUT
from harness.tiers import pairs

SEEDS = range(*map(int, os.environ.get("LITEFS_PY_SEEDS", "0..1").split("..")))
PAIRS = [
    *(f"{store}+{store}" for store in STORES),
    "sqlite+turso",
    "turso+sqlite",
    "sqlcipher+sqlite",
]
COPIED = ["sqlite", "sqlcipher", "turso", "duckdb", "lmdb"]
ARRANGEMENTS = {"count": [2, 1], "access": ["direct", "bound"]}
# Plans that once failed. A failure prints its plan in this form.
KNOWN = {
    "a bound file that was read before another program wrote": (
        "sqlite+sqlite", 2, "bound", "a.bring b.read a.write a.close" + " b.write" * 5,
    ),
    "a SELECT beside Turso": (
        "turso+sqlite", 2, "direct", "a.create a.write b.read b.close a.write a.write a.kill",
    ),
    "Turso after SQLite": ("turso+sqlite", 1, "direct", "a.create a.close b.read b.close a.write"),
    "Turso with a bound file beside SQLite": ("sqlite+turso", 2, "bound", "a.create b.write b.close"),
    "a SELECT on a damaged header": (
        "sqlite+sqlite", 1, "direct", "a.bring a.flip b.read b.close a.flip",
    ),
    "SQLCipher creates its file": ("sqlcipher+sqlcipher", 1, "direct", "a.create a.write"),
    "LMDB in turns": ("lmdb+lmdb", 2, "direct", "a.create" + " b.write a.write" * 4),
    "LMDB is read on a second node": ("lmdb+lmdb", 2, "direct", "a.create b.read a.write b.read"),
    "restic during an export": (
        "sqlite+restic", 1, "direct", "a.create a.wal a.grow a.export a.write a.close b.copy",
    ),
}  # fmt: skip


@pytest.fixture(scope="module")
def nodes(make_cluster):
    return make_cluster(SCALED_UNLINK_TIMEOUT).nodes


@pytest.fixture(scope="module", autouse=True)
def repository(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RESTIC_REPOSITORY", str(tmp_path_factory.mktemp("restic")))
        patch.setenv("RESTIC_PASSWORD", "differential")
        create_repository()
        yield


def compare(plan, nodes, scratch):
    on_disk = carry_out(plan, Disk(scratch), scratch)
    if first_loss(plan, on_disk) is not None:
        pytest.fail(
            f"the plan loses entries on a disk\n{table(plan, on_disk, on_disk)}", pytrace=False
        )
    on_mount = carry_out(plan, Mount(nodes, plan), scratch, partial(must_succeed, plan, on_disk))
    if found := fault(plan, on_disk, on_mount):
        pytest.fail(f"{found}\n{table(plan, on_disk, on_mount)}", pytrace=False)


@pytest.mark.parametrize("seed", SEEDS)
@pairs(pair=PAIRS, **ARRANGEMENTS)
def test_two_programs_lose_nothing(nodes, tmp_path, pair, count, access, seed):
    compare(random_plan(pair, count, access, seed), nodes, tmp_path)


@pytest.mark.parametrize("seed", SEEDS)
@pairs(store=COPIED, copier=COPIERS, **ARRANGEMENTS)
def test_a_copy_lacks_nothing(nodes, tmp_path, store, copier, count, access, seed):
    compare(random_plan(f"{store}+{copier}", count, access, seed), nodes, tmp_path)


@pytest.mark.parametrize("name", KNOWN)
def test_a_known_plan_loses_nothing(nodes, tmp_path, name):
    *arrangement, steps = KNOWN[name]
    compare(Plan(*arrangement, parse(steps)), nodes, tmp_path)
