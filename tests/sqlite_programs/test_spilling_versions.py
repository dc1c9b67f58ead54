"""Three versions of SQLite, which each lock, spill and order the writes of a frame in their own way (no-lost-ack)."""

import pytest
from conftest import run_in, same_everywhere

from harness.applications import BUSY_DEADLINE
from harness.programs import native_library

PATIENT = f"PRAGMA busy_timeout = {round(BUSY_DEADLINE * 1000)};"
EXCLUSIVE = "PRAGMA locking_mode = exclusive;"
READ = "SELECT count(*) FROM t;"
KINDS = {
    "own-index": EXCLUSIVE + READ,
    "shared-index": READ + EXCLUSIVE,
    "journal": "PRAGMA journal_mode = delete;" + EXCLUSIVE,
}
SCHEMA = ["PRAGMA journal_mode = wal", "CREATE TABLE t(n, pad)"]
SMALL = "INSERT INTO t VALUES (1, NULL);"
FILL = "INSERT INTO t SELECT 1, zeroblob(3000) FROM pragma_function_list LIMIT 20;"
CHANGE = "UPDATE t SET n = n + 1;"
# Pages leave the cache twice: SQLite writes frames without checksums, and adds those after the commit frame.
SPILLS = f"PRAGMA cache_size = 5; BEGIN; {FILL} {CHANGE} {CHANGE} COMMIT;"
# Older versions do not add them after this.
LATER = "UPDATE t SET n = 0 WHERE rowid > (SELECT max(rowid) - 25 FROM t);"
SAVEPOINT = f"BEGIN; SAVEPOINT s; {FILL} {FILL} {LATER} ROLLBACK TO s; {SMALL} COMMIT;"
SUM = "SELECT count(*), sum(n) FROM t"


def test_all_kinds_of_exclusive_use(cluster_for, sqlite):
    cluster, db = cluster_for("wal"), f"alone-{sqlite.name}.db"
    cluster.create(db, *SCHEMA)
    node, other = cluster.followers()
    work = SMALL.join([SPILLS, SAVEPOINT, f"BEGIN; {CHANGE} ROLLBACK;", SUM])
    for kind, begin in KINDS.items():
        done = run_in("/", sqlite.program("client"), "run", node.db(db), PATIENT + begin + work)
        assert done.code == 0, f"{kind}: {done.output}"
        other.barrier()
        assert other.sql(db, SUM) == [[int(word) for word in done.output.split()[-2:]]], kind
    same_everywhere(cluster, db)


@pytest.mark.parametrize("has_library", [False, True], ids=["plain", "library"])
def test_spilled_and_padded_transactions(cluster_for, sqlite, has_library):
    """Without power-safe overwrite, SQLite pads each commit to a sector with copies of its last frame."""
    cluster, db = cluster_for("wal"), f"padded-{sqlite.name}-{has_library}.db"
    cluster.create(db, "PRAGMA page_size = 1024", *SCHEMA)
    node, other = cluster.followers()
    library = str(native_library()) if has_library else ""
    # The last of these is larger than the library's buffer.
    large = f"PRAGMA cache_size = 2000; BEGIN; {FILL * 6} COMMIT;"
    work = SMALL.join(["PRAGMA synchronous = full;", SPILLS, SAVEPOINT, SPILLS, large, SUM])
    for psow in (1, 0):
        for kind, begin in {"shared": "", "alone": READ + EXCLUSIVE}.items():
            arguments = ["run", f"file:{node.db(db)}?psow={psow}", PATIENT + begin + work]
            done = run_in("/", sqlite.program("client"), *arguments, LD_PRELOAD=library)
            assert done.code == 0, f"{kind}, psow={psow}: {done.output}"
            other.barrier()
            assert other.sql(db, SUM) == [[int(word) for word in done.output.split()[-2:]]]
    assert other.sql(db, "PRAGMA integrity_check") == [["ok"]]
    same_everywhere(cluster, db)
