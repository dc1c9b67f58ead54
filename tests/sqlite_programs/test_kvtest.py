"""SQLite's kvtest on the mount. It writes, reads and replaces BLOBs, with SQL and with the BLOB API.

Its data is random, so the test compares its statistics, except the times: sizes, pages, the free list, its own
integrity check, and the number of bytes read.
"""

import pytest
from conftest import longest_lock_wait, run_in, same_everywhere, tiers

JOURNALS = [("wal",), ("delete",), ("persist",)]
RUNS = [
    ["--random", "--blob-api"],
    ["--asc", "--mmap", "100000000"],
    ["--random", "--update", "--multitrans"],
    ["--desc", "--update", "--nosync", "--integrity-check"],
]


@pytest.mark.parametrize("journal,version,is_long", tiers(JOURNALS[:2], JOURNALS))
def test_statistics_match_the_plain_file_system(
    cluster_for, versions, journal, version, is_long, tmp_path
):
    sqlite = versions[version]
    count = "3000" if is_long else "100"
    cluster = cluster_for(journal)
    db = f"kv-{sqlite.name}-{journal}.db"

    def kvtest(path, command, *options):
        done = run_in(path.parent, sqlite.program("kvtest"), command, path.name, *options)
        assert done.code == 0, done.output
        return [line for line in done.output.splitlines() if not is_a_time(line)]

    def use(path):
        told = [kvtest(path, "init", "--count", count, "--size", "6000", "--pagesize", "1024")]
        for options in RUNS:
            told.append(kvtest(path, "run", "--count", count, "--jmode", journal, *options))
        told.append(kvtest(path, "stat"))
        return told + [kvtest(path, "stat", "--vacuum")]

    node = cluster.followers()[0]
    plain, mount = tmp_path / db, node.mount / db
    with longest_lock_wait(node):
        expected, found = use(plain), use(mount)
    assert found == expected
    assert any(line.startswith("Integrity-check:    ok") for line in found[-1])
    same_everywhere(cluster, db)
    mount.unlink()


def is_a_time(line):
    return line.startswith(("Total elapsed time", "Microseconds per", "Content ")) or "MB/s" in line
