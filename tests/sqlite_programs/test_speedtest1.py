"""SQLite's speedtest1 through the mount: the same answers to thousands of queries, and the same rows.

one-history, converges. With --verify it hashes all that its queries return; afterwards the database
has to hold the same on all nodes, and the same as the one on the plain file system.
"""

import re

import pytest
from conftest import longest_lock_wait, run_in, same_everywhere, tiers

# Name, journal mode, options.
CASES = [
    ("wal", "wal", []),
    ("mapped", "wal", ["--mmap", "100000000"]),
    ("delete", "delete", []),
    ("exclusive", "wal", ["--exclusive"]),
]
MORE = [
    ("autovacuum", "wal", ["--autovacuum"]),
    ("small-pages", "wal", ["--pagesize", "512"]),
    ("large-pages", "wal", ["--pagesize", "65536"]),
    ("small-cache", "wal", ["--cachesize", "20"]),
    ("without-rowid", "wal", ["--without-rowid"]),
    ("utf16", "wal", ["--utf16be"]),
    ("reprepare", "wal", ["--reprepare", "--shrink-memory"]),
    ("truncate", "truncate", []),
    ("persist", "persist", ["--incrvacuum"]),
    ("exclusive-delete", "delete", ["--exclusive"]),
    ("mapped-delete", "delete", ["--mmap", "100000000", "--cachesize", "20"]),
]
# These test sets run separately. Together, and for "trigger" even alone, speedtest1 fails on its own tables, on any
# file system.
SETS = ["main", "orm", "fp", "cte"]


@pytest.mark.parametrize("name,journal,options,version,is_long", tiers(CASES, CASES + MORE))
def test_results_match_the_plain_file_system(
    cluster_for, versions, name, journal, options, version, is_long, tmp_path
):
    sqlite = versions[version]
    size = "25" if is_long else "2"
    cluster = cluster_for(journal)
    db = f"speed-{sqlite.name}-{name}.db"

    def run(path, which):
        arguments = ["--size", size, "--verify", "--testset", which, "--journal", journal, *options]
        done = run_in(
            path.parent, sqlite.program("speedtest1"), *arguments, path.name, deadline=400
        )
        assert done.code == 0, done.output
        assert sqlite.number in done.output
        return done

    node = cluster.followers()[0]
    plain, mount = tmp_path / db, node.mount / db
    for which in SETS if is_long or name == "wal" else SETS[:1]:
        with longest_lock_wait(node):
            expected, found = run(plain, which), run(mount, which)
        assert without_times(found) == without_times(expected)
        assert found.line("Verification Hash") == expected.line("Verification Hash")
        if plain.stat().st_size > 0:
            same_everywhere(cluster, db, plain)
        else:  # "cte" only reads: what it leaves is an empty file, which no other node hears of.
            assert mount.stat().st_size == 0
    mount.unlink()


def without_times(done):
    return [re.sub(r"\.*\s+[\d.]+s$", "", line) for line in done.output.splitlines()]
