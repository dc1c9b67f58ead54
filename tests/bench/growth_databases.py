"""Many connections to a database, and large databases: cases of the part `growth`."""

from collections.abc import Iterator

from common import DB, Bench
from growth_case import STEP_SECONDS, Case, Cost, metered

from harness import run, shell
from harness.crowd import SCHEMA, connected

READS = 3000
# Rows of 4,000 bytes fill a page each.
ROWS_PER_MEGABYTE = 244


def writers_at_once(bench: Bench, count: int) -> Iterator[Cost]:
    """Each process commits one row at the same moment."""
    cluster, plain = bench.fresh_cluster(), bench.plain_of(f"writers-{count}")
    cluster.create(DB, *SCHEMA)
    shell(plain, *SCHEMA)
    with connected(plain, count) as crowd:
        on_disk = crowd.run("insert", STEP_SECONDS).seconds
    with connected(cluster.leader().db(DB), count) as crowd, metered(cluster.nodes) as used:
        seconds = crowd.run("insert", STEP_SECONDS).seconds
    yield Cost("until all have committed", "s", seconds)
    yield Cost("the same, times the plain disk's", "", seconds / on_disk, "≤ 2")
    yield Cost("the nodes' processor time for a commit", "ms", 1000 * used.cpu_seconds / count)


def steady_writers(bench: Bench, count: int) -> Iterator[Cost]:
    """One writer and many take turns, so that a bad moment of the machine hits both."""
    cluster = bench.fresh_cluster()
    cluster.create(DB, *SCHEMA)
    database, task = cluster.leader().db(DB), f"write {bench.options.seconds}"
    with connected(database, 1) as one, connected(database, count) as many:
        runs = [[it.run(task).statements for it in (one, many)] for _ in range(bench.options.runs)]
    alone, together = map(sum, zip(*runs, strict=True))
    yield Cost("their commits, of one writer's", "", together / alone, "1.0 with 16")


def idle_connections(bench: Bench, count: int) -> Iterator[Cost]:
    cluster = bench.fresh_cluster()
    cluster.create(DB, *SCHEMA)
    database = cluster.leader().db(DB)
    with connected(database, count), connected(database, 1) as reader:
        seconds = min(reader.run(f"read {READS}").seconds for _ in range(bench.options.runs))
    yield Cost("a read beside them", "µs", 1e6 * seconds / READS, "ratio ≤ 1.5")


def first_open(bench: Bench, megabytes: int) -> Iterator[Cost]:
    """A database is copied onto the mount, and converted when SQLite opens it."""
    size = megabytes * 10**6
    bench.needs(14 * size)
    cluster, source = bench.fresh_cluster(), bench.plain_of("first-open")
    rows = f"SELECT randomblob(4000) FROM generate_series(1, {megabytes * ROWS_PER_MEGABYTE})"
    shell(source, f"CREATE TABLE t AS {rows}", deadline=STEP_SECONDS)
    database = cluster.leader().db(DB)
    run("mv", source, database, deadline=STEP_SECONDS)
    with metered(cluster.nodes) as used:
        shell(database, "SELECT max(rowid) FROM t", deadline=STEP_SECONDS)
        cluster.settle(DB, STEP_SECONDS)
    yield Cost("until all nodes have the database", "s", used.seconds, "ratio ≤ 11")
    yield Cost("the nodes' processor time", "s", used.cpu_seconds, "ratio ≤ 11")
    yield Cost("bytes that the nodes write, for each of its own", "", used.written_bytes / size)


CASES = [
    Case(writers_at_once, "processes", size=100, quick_size=30),
    Case(steady_writers, "processes", size=16, quick_size=16),
    Case(idle_connections, "connections", size=100, quick_size=30),
    Case(first_open, "MB", size=100, quick_size=10),
]
