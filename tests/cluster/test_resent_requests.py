"""The daemon is killed when it has done what a request asked for, and has not answered yet.

The kernel then asks the next daemon again. Each test tries this at every request of a call, and
the program must always be told what really happened.
"""

import itertools
from functools import partial

import pytest
from crashes import crash_before_answer

from harness import SqlError
from harness.applications import Program
from harness.tiers import slow


@pytest.fixture(scope="module")
def settings():
    return {"journal: wal": "journal: any"}


@pytest.mark.parametrize("mode", ["wal", slow("delete"), slow("truncate"), slow("persist")])
def test_a_commit_has_its_true_outcome(cluster, db, mode):
    cluster.create(db, f"PRAGMA journal_mode = {mode}", "CREATE TABLE t(x)")
    node = cluster.followers()[0]
    with node.client(db) as client:
        assert client.one(f"PRAGMA journal_mode = {mode}") == mode
        for number in itertools.count(1):
            # So that each try makes the same requests.
            client.run("INSERT INTO t VALUES (0)")
            insert = partial(client.start, sql="INSERT INTO t VALUES (?)", args=[number])
            has_crashed = crash_before_answer(cluster, node, number, client, insert)
            try:
                client.finish()
                failure = None
            except SqlError as error:
                failure = error
            is_there = client.one("SELECT count(*) FROM t WHERE x = ?", number) == 1
            assert is_there == (failure is None), f"answer {number}: {failure}"
            assert failure is None or mode != "wal", f"answer {number}"
            if not has_crashed:
                break
    assert number > 4, "the daemon's answers were not counted"
    cluster.same(db)


DATABASE = """
    with sqlite3.connect(name) as connection:
        connection.execute("CREATE TABLE t(x)")
    connection.close()
"""

# For each call: the setup, the call itself, and the names that exist afterwards.
CALLS = {
    "remove a database": (DATABASE, "os.unlink(name)", []),
    "create a file": ("None", "open(name, 'x').close()", [""]),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_resent_file_call_succeeds(make_cluster, call):
    before, code, suffixes = CALLS[call]
    cluster = make_cluster(nodes=1)
    (node,) = cluster.nodes
    with Program(node.mount) as program:
        for number in itertools.count(1):
            name = f"try-{number}.db"
            program(f"name = {name!r}")
            program(before)
            begin = partial(program.begin, code)
            has_crashed = crash_before_answer(cluster, node, number, program, begin)
            assert program.finish() == {"value": None}, f"answer {number}"
            found = program("[other for other in os.listdir() if other.startswith(name)]")
            assert [other.removeprefix(name) for other in found if "-pos" not in other] == suffixes
            if not has_crashed:
                break
    assert number > 2, "the daemon's answers were not counted"
