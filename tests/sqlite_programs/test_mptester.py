"""SQLite's mptester through the mount: several processes on one database, some of which crash.

On one node as on the plain file system; and with its processes on all three nodes, each of another
version of SQLite. crash01 leaves transactions half-written nine times (no-lost-ack, one-history).

What the product refuses is taken out of the scripts here, piece by piece, so that the rest of them
still runs; `REFUSED` says what and why, and that it is refused is tried too. SQLite cannot run the
config scripts in WAL mode either: they change the journal mode while other connections are open.
"""

import itertools
import re
import stat

import pytest
from conftest import VERSIONS, content, run_in, same_everywhere, tiers

from harness import Client, SqlError, wait_for
from harness.programs import native_library
from harness.tiers import slow

TABLES = ["t1", "t2", "t3", "t4", "t5"]
NO_JOURNAL = "without a journal (MEMORY, OFF) a transaction has no commit point"
# `--finish` ends the task and removes its client in two transactions (`finishScript` in mptest.c). If the next task is
# assigned between them, no client is started for it, and all later tasks of that client run one round late.
ATOMIC_FINISH = "BEGIN IMMEDIATE;\n--finish\nCOMMIT;\n"

# For each script, the text that is removed from it, and the reason.
REFUSED = {
    "config01": [
        ("--task 3\n  PRAGMA journal_mode=MEMORY;\n--end\n", NO_JOURNAL),
        ("--task 4\n  PRAGMA journal_mode=OFF;\n--end\n", NO_JOURNAL),
    ],
}
WAL = [("crash01", "wal"), ("multiwrite01", "wal")]
ROLLBACK = [("crash01", "delete"), ("multiwrite01", "delete"), ("config01", "delete")]
LONGER = [
    *(("crash01", mode) for mode in ("truncate", "persist")),
    *(("multiwrite01", mode) for mode in ("truncate", "persist")),
    ("config02", "delete"),
]
# In CI, crash01 in WAL mode runs only across the nodes.
CASES = tiers([*WAL, *ROLLBACK][1:], WAL + ROLLBACK + LONGER)


def scripts(source, directory, name):
    """Copies the scripts with an atomic `--finish`, and removes the refused statements from the named one."""
    for file in (source / "mptest").glob("*test"):
        (directory / file.name).write_text(file.read_text().replace("--finish\n", ATOMIC_FINISH))
    script = directory / f"{name}.test"
    text = script.read_text()
    for piece, _why in REFUSED.get(name, ()):
        text, found = re.subn(f"^{re.escape(piece)}", "", text, flags=re.MULTILINE)
        assert found, f"{piece!r} is not in {name}"
    script.write_text(text)
    return script


def mptester(program, directory, db, script, journal, is_long, **options):
    # The config scripts want a new database: a second time they fail on the plain file system, too.
    repeat = "3" if is_long and not script.name.startswith("config") else "1"
    done = run_in(
        directory, program, db, script, "--journalmode", journal, "--repeat", repeat, deadline=300,
        **options,
    )  # fmt: skip
    problems = re.findall(r".*:(?:ERROR|FATAL): .*", done.output)
    assert done.code == 0 and " 0 errors " in done.line("Summary:"), problems or done.output[-5000:]
    # The summary waits only 110 ms for the tasks to add their counts (`main` in mptest.c). Each does that before it
    # leaves the table of clients.
    with Client(directory / db) as client:
        wait_for(lambda: not client.run("SELECT id FROM client"), 60, "the end of the tasks")
        ((errors, tests),) = client.run("SELECT nError, nTest FROM counters")
        client.close()
    assert errors == 0 < tests, problems
    return tests


def rows(path):
    """Returns the rows that the tasks left, without the control tables, which contain process ids."""
    with Client(path) as client:
        names = [
            name for [name] in client.run("SELECT name FROM sqlite_schema WHERE type = 'table'")
        ]
        return {
            name: client.run(f"SELECT * FROM {name} ORDER BY 1") for name in TABLES if name in names
        }


@pytest.mark.parametrize("script,journal,version,is_long", CASES)
def test_scripts_pass_on_one_node(
    cluster_for, versions, source, script, journal, version, is_long, tmp_path
):
    cluster = cluster_for(journal)
    program = versions[version].program("mptester")
    path = scripts(source, tmp_path, script)
    db = f"mp-{script}-{journal}-{version}.db"
    expected = mptester(program, tmp_path, db, path, journal, is_long)
    mount = cluster.leader().mount
    assert mptester(program, mount, db, path, journal, is_long) == expected
    assert rows(mount / db) == rows(tmp_path / db)
    same_everywhere(cluster, db)
    (mount / db).unlink()


@pytest.mark.parametrize(
    "script,journal,is_long",
    [(*WAL[0], False), *(slow(*case, True) for case in WAL + ROLLBACK[:2])],
)
def test_scripts_pass_across_all_nodes(
    cluster_for, versions, source, script, journal, is_long, tmp_path
):
    """Each of the five tasks is a process on the next node, with the next version of SQLite. mptester starts them by
    its own argv[0], which here is a script that enters that node. Every other task uses the native library."""
    cluster = cluster_for(journal)
    db = f"spread-{script}-{journal}.db"
    nodes = [node.mount for node in cluster.nodes]
    lines = ["#!/usr/bin/env bash", f"case ${{3}} in # {tmp_path}"]
    for task, mount, version in zip(range(1, 6), itertools.cycle(nodes), itertools.cycle(VERSIONS)):
        program = versions[version].program("mptester")
        library = native_library() if task % 2 else ""
        lines.append(f'{task}) cd {mount} && LD_PRELOAD={library} exec {program} "$@" ;;')
    start = tmp_path / "start"
    start.write_text("\n".join([*lines, "esac", "exit 70", ""]))
    start.chmod(start.stat().st_mode | stat.S_IXUSR)
    path = scripts(source, tmp_path, script)
    expected = mptester(
        versions["debian"].program("mptester"), tmp_path, db, path, journal, is_long
    )
    program = versions["newest"].program("mptester")
    found = mptester(program, cluster.leader().mount, db, path, journal, is_long, called=start)
    assert found == expected
    left = rows(tmp_path / db)
    for node in cluster.nodes:
        node.barrier()
        assert rows(node.mount / db) == left, node
    same_everywhere(cluster, db)
    (cluster.leader().mount / db).unlink()


@pytest.mark.parametrize("piece", [
    piece for pieces in REFUSED.values() for piece, _why in pieces
], ids=lambda part: re.sub(r"\W+", "-", part)[:40])  # fmt: skip
def test_the_removed_statements_are_refused(cluster_for, piece):
    """SQLite's scripts have these statements. The mount refuses them, and the database stays as it was."""
    statement = re.search(r"PRAGMA (\w+)=(\w+)", piece)
    cluster = cluster_for("delete")
    db = f"refused-{statement[1]}-{statement[2]}.db"
    node = cluster.leader()
    node.sql(db, "CREATE TABLE IF NOT EXISTS t(x)")
    before = content(node.db(db))
    with pytest.raises(SqlError):
        node.sql(db, statement[0], "INSERT INTO t VALUES (1)")
    assert content(node.db(db)) == before
    same_everywhere(cluster, db)
