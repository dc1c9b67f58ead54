"""SQLite's own TCL test files. Each one that is clean on the plain disk is clean on the mount, unless
tcl_exceptions.yml says why not. Their output stays in target/sqlite-programs/tcl-logs."""

import fnmatch
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml
from conftest import or_skip, run_in
from source import DIRECTORY, Missing, command, made_once

from harness import Hung, run

EXCEPTIONS = Path(__file__).with_name("tcl_exceptions.yml")
LOGS = DIRECTORY / "tcl-logs"

# What SQLite's suite "veryquick" leaves out by pattern (permutations.test).
FAULT_INJECTION = ["*malloc*", "*ioerr*", "*fault*", "*bigfile*", "*_err*"]

PLAIN_SECONDS, MOUNT_SECONDS = 30, 300


@pytest.fixture(scope="module")
def suite(source):
    """A directory with `testfixture`, and with test files that leave the lock bytes where SQLite has them."""

    def make(directory):
        if not list(Path("/usr/include").glob("**/tcl.h")):
            raise Missing("there is no tcl.h (Debian: tcl-dev)")
        command(source / "configure", "-q", "CFLAGS=-O1 -w", cwd=directory)
        command("make", "-s", "testfixture", cwd=directory)
        shutil.copytree(source / "test", directory / "test")
        for script in [*directory.glob("test/*.tcl"), *directory.glob("test/*.test")]:
            moved = rb"(sqlite3_test_control_pending_byte) 0x[0-9]+"
            script.write_bytes(re.sub(moved, rb"\1 0x40000000", script.read_bytes()))

    return or_skip(lambda: made_once(DIRECTORY / "tcl", make))


def very_quick(suite):
    lists = (suite / "test" / "permutations.test").read_text()
    left_out = " ".join(re.findall(r"test_set \$alltests -exclude \{(.*?)\}", lists, re.S)).split()
    return [
        path.stem
        for path in sorted(suite.glob("test/*.test"))
        if not any(fnmatch.fnmatch(path.name, one) for one in left_out + FAULT_INJECTION)
    ]


def cases_passed(suite, name, parent, seconds):
    """None unless the file is clean."""
    directory = parent / name
    run("mkdir", directory)
    try:
        script = suite / "test" / f"{name}.test"
        output = run_in(directory, suite / "testfixture", script, deadline=seconds).output
    except Hung as error:
        output = str(error)
    (LOGS / name).write_text(output)
    run("rm", "-rf", directory, check=False)
    clean = re.search(r"^0 errors out of (\d+) tests", output, re.M)
    return int(clean[1]) if clean else None


@pytest.mark.slow
def test_tcl_files(suite, cluster_for, tmp_path, measured):
    LOGS.mkdir(exist_ok=True)
    # The files expect a new database to have a rollback journal.
    cluster = cluster_for("delete")
    excepted = " ".join(yaml.safe_load(EXCEPTIONS.read_text()).values()).split()

    def run_all(names, parent, seconds):
        with ThreadPoolExecutor(2) as pool:
            passed = pool.map(lambda name: cases_passed(suite, name, parent, seconds), names)
            return dict(zip(names, passed, strict=True))

    # A file for an option that this build lacks counts one case.
    plain = run_all(very_quick(suite), tmp_path, PLAIN_SECONDS)
    clean = [name for name, cases in plain.items() if cases and cases > 1]
    wanted = [name for name in clean if name not in excepted]
    passed = run_all(wanted, cluster.leader().mount, MOUNT_SECONDS)
    assert [name for name in wanted if passed[name] is None] == []
    measured(f"{len(wanted)} of {len(clean)} TCL files, with {sum(passed.values())} cases")
    assert len(wanted) > 400
    assert all(node.is_ready() for node in cluster.nodes)
