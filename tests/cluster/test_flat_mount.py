"""A mount without `mount.files` (`--flat`): one directory that takes only databases. All other suites have the default."""

import pytest
from refusals import filled, logged, node, refused, unharmed  # noqa: F401

from harness import LOG_SCHEMA, Client, SqlError, run, shell, wait_for

BASH = "bash"


@pytest.fixture(scope="module")
def shared_cluster(make_cluster):
    return make_cluster(flat=True)


def test_writers_continue_when_the_leader_is_killed(cluster, db):
    """no-lost-ack, one-history, converges."""
    cluster.create(db, *LOG_SCHEMA)
    leader = cluster.leader()
    with cluster.writing(db, *cluster.followers()) as writers:
        cluster.kill(leader)
        before = [len(writer.acknowledged()) for writer in writers]
        wait_for(
            lambda: all(
                len(w.acknowledged()) > n + 20 for w, n in zip(writers, before, strict=True)
            ),
            30,
            "writes after the fault",
        )
        cluster.restart(leader)
    assert [writer.failures() for writer in writers] == [[], []]
    cluster.check_log(db, writers)


def test_a_connection_outlives_its_daemon(cluster, node, filled):
    with node.client(filled) as client:
        client.run("INSERT INTO t VALUES ('more')")
        cluster.kill(node)
        cluster.restart(node)
        assert client.run("DELETE FROM t WHERE x = 'more' RETURNING x") == [["more"]]
    unharmed(cluster, filled)


def test_a_database_is_deleted_on_all_nodes(cluster, node, filled):
    run("rm", node.db(filled))
    for other in cluster.nodes:
        other.barrier()
        assert filled not in run("ls", other.mount).stdout.split()


def test_temporary_files_stay_outside_the_mount(cluster, node, filled):
    """A program that wants them on the mount gets an error, and the log says what to do."""
    spills = ["PRAGMA temp.cache_size = 5", "CREATE TEMP TABLE large AS SELECT zeroblob(500000)"]
    node.sql(filled, *spills, "VACUUM")
    with pytest.raises(SqlError):
        node.sql(filled, f"PRAGMA temp_store_directory = '{node.mount}'", *spills)
    node.wait_for_log("SQLITE_TMPDIR")
    assert not list(node.mount.glob("etilqs*"))
    unharmed(cluster, filled)


def test_a_database_cannot_be_overwritten_by_cp_or_dd(cluster, node, filled, tmp_path):
    """cp and dd write pages without taking a lock."""
    shell(
        tmp_path / "other.db", "CREATE TABLE other(x); INSERT INTO other VALUES (zeroblob(50000))"
    )
    refused(node, "cp", tmp_path / "other.db", node.db(filled), word=filled)
    logged(node, filled, ".restore")
    refused(
        node, "dd", f"if={tmp_path}/other.db", f"of={node.db(filled)}", "conv=notrunc", word=filled
    )
    refused(node, BASH, "-c", f": > {node.db(filled)}", word="truncate")
    refused(node, "truncate", "-s", "4096", node.db(filled), word="truncate")
    unharmed(cluster, filled)


def test_a_database_cannot_be_moved_or_linked(cluster, node, filled, tmp_path):
    refused(node, "mv", node.db(filled), node.db("moved.db"), word="rename")
    refused(node, "mv", node.db(filled), tmp_path / "out.db", word=".restore")
    refused(node, "ln", node.db(filled), node.db("linked.db"), word='"link"')
    unharmed(cluster, filled)


def test_directories_links_and_pipes_cannot_be_created(cluster, node):
    refused(node, "mkdir", node.db("folder"), word="mkdir")
    refused(node, "ln", "-s", "/etc/passwd", node.db("link.db"), word="symlink")
    refused(node, "mkfifo", node.db("pipe"), word="mknod")


def test_an_ordinary_file_is_not_replicated(cluster, node):
    """A file that is no SQLite database never reaches the other nodes."""
    name = f"text-{node}.db"
    refused(node, BASH, "-c", f"echo hello > {node.db(name)}", word=name)
    for other in cluster.nodes:
        assert name not in other.databases() or other.databases()[name]["pages"] == 0
    run("rm", "-f", node.db(name))
    node.sql(name, "CREATE TABLE t(x)", "INSERT INTO t VALUES ('kept')")
    unharmed(cluster, name)


def test_a_name_has_at_most_247_bytes(cluster, node):
    for name in ("x" * 248, "x" * 255):
        assert run("touch", node.db(name), check=False).returncode != 0
    logged(node, "at most 247")
    longest = "y" * 247
    node.sql(longest, "CREATE TABLE IF NOT EXISTS t(x)")
    cluster.same(longest)


def test_names_with_a_leading_dot_are_reserved(cluster, node):
    assert run("touch", node.db(".hidden"), check=False).returncode != 0
    assert run(BASH, "-c", f"echo n1 > {node.db('.primary')}", check=False).returncode != 0
    assert run("ls", node.db(".hidden"), check=False).returncode != 0


def test_a_copy_of_a_closed_database_is_complete_on_another_node(cluster, db, tmp_path):
    writer, other = cluster.nodes[:2]
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    for rows in (1, 2, 3):
        writer.sql(db, "INSERT INTO t VALUES (randomblob(9000))")
        other.barrier()
        run("cp", other.db(db), copy := tmp_path / f"{rows}.db")
        with Client(copy) as client:
            assert client.run("SELECT count(*) FROM t") == [[rows]]
