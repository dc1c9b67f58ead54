"""Continuous backup to a directory, and restores from it. test_backup_s3.py has S3, test_backup_disasters.py whole clusters."""

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_corruption import checkpointed, flip
from test_exclusive_use import KINDS

from harness import LOG_SCHEMA, run, shell, wait_for
from harness.backups import (
    LITESTREAMS,
    ROWS,
    TABLE,
    Target,
    back_up,
    backing_up,
    compare_with_litestream,
    configure,
    litestream,
    moment,
    refusal,
    refusal_to_set,
    rows,
    status,
    until_uploads_end,
)
from harness.fixtures import SCALED_UNLINK_TIMEOUT
from harness.tiers import slow

COUNT = "SELECT count(*) FROM t"


@pytest.fixture(scope="module")
def settings():
    return SCALED_UNLINK_TIMEOUT


@pytest.fixture
def target(cluster, tmp_path):
    target = Target.in_directory(tmp_path / "backup")
    with backing_up(cluster.nodes, target):
        yield target


@pytest.fixture
def file(tmp_path):
    return tmp_path / "restored.db"


def test_changes_reach_every_target_automatically(cluster, db, tmp_path, file):
    targets = [Target.in_directory(tmp_path / name) for name in ("one", "two")]
    cluster.create(db, *LOG_SCHEMA)
    cluster.create("cache.db", TABLE)
    with backing_up(cluster.nodes, *targets, exclude=["cache*"], interval="100ms"):
        with cluster.writing(db, *cluster.nodes):
            back_up(cluster.leader())
            first = targets[0].restore(db, file)["position"]
            wait_for(lambda: targets[0].restore(db, file)["position"] > first, 30, "more")
        position = cluster.settle(db)
        for target in targets:
            wait_for(lambda one=target: one.restore(db, file)["position"] == position, 30, "all")
            assert target.lines("cache.db") == []


@pytest.mark.parametrize("version", [LITESTREAMS[0], *map(slow, LITESTREAMS[1:])])
def test_litestream_restores_the_backup(cluster, db, target, tmp_path, version):
    program = litestream(version)
    compare_with_litestream(program, cluster, target, db, tmp_path)


def test_a_new_leader_sends_only_what_has_changed(cluster, db, tmp_path, file):
    target, idle = Target.in_directory(tmp_path / "backup"), f"idle-{db}"
    for name in (db, idle):
        cluster.create(name, "PRAGMA journal_mode = wal", TABLE, *[ROWS] * 8)
    with backing_up(cluster.nodes, target):
        back_up(cluster.leader())
        for fault in (cluster.kill, cluster.pause):
            fault(cluster.leader())
            cluster.leader().sql(db, ROWS)
            back_up(cluster.leader())
            cluster.heal()
    target.restore(db, file)
    assert rows(file) == 400
    assert len(list((target.directory / db).glob("*/ltx/9/*"))) == 1
    assert len(target.lines(idle)) == 1


@pytest.mark.parametrize("version", [LITESTREAMS[0], *map(slow, LITESTREAMS[1:])])
def test_a_late_upload_of_a_lost_leader_spoils_no_restore(cluster, db, tmp_path, file, version):
    """The late file changes a page that the next leader finds unchanged, because it has been changed back."""
    target, by_litestream = Target.in_directory(tmp_path / "backup"), tmp_path / "litestream.db"
    flag = ["CREATE TABLE flag(v)", "INSERT INTO flag VALUES ('a')"]
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE, *[ROWS] * 8, *flag)
    with backing_up(cluster.nodes, target, interval="1h"):
        # The first two rounds write the catalog, which must not name the file that is hidden below.
        for _ in range(2):
            back_up(cluster.leader())
        cluster.leader().sql(db, "UPDATE flag SET v = 'b'")
        back_up(cluster.leader())
        late = max((target.directory / db).glob("*/ltx/0/*"))
        under_way = late.rename(tmp_path / "under-way")
        cluster.leader().sql(db, "UPDATE flag SET v = 'a'", ROWS)
        cluster.kill(cluster.leader())
        back_up(cluster.leader())
        under_way.rename(late)
        cluster.leader().sql(db, ROWS)
        back_up(cluster.leader())
        cluster.heal()
    (line,) = target.lines(db)
    assert target.restore(db, file)["position"] == cluster.settle(db)
    run(litestream(version), "restore", "-o", by_litestream, line["url"])
    assert shell(by_litestream, "SELECT v FROM flag").stdout == "a\n"
    assert by_litestream.read_bytes() == file.read_bytes()
    assert len(list((target.directory / db).glob("*/ltx/4/*"))) == 1


def test_a_planned_change_of_the_leader_and_a_restore_store_only_what_has_changed(
    cluster, db, target, file
):
    def stored_bytes():
        back_up(cluster.leader())
        return sum(path.stat().st_size for path in (target.directory / db).rglob("*.ltx"))

    big = "CREATE TABLE big AS SELECT randomblob(4000) FROM generate_series(1, 1000)"
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE)
    shell(cluster.leader().db(db), big)
    whole_bytes = stored_bytes()
    in_place = ["--in-place", "--position", cluster.settle(db)]
    update = "UPDATE big SET rowid = rowid + 5000 WHERE rowid = (SELECT min(rowid) FROM big)"
    steps = [
        lambda: cluster.command("switchover", "--dir", cluster.directory),
        lambda: cluster.restart(cluster.leader()),
        lambda: cluster.command("restore", db, "--config", cluster.leader().config, *in_place),
    ]
    for step in steps:
        before = stored_bytes()
        step()
        cluster.leader().sql(db, update)
        assert stored_bytes() - before < whole_bytes / 10
    (line,) = target.lines(db)
    assert target.restore(db, file)["position"] == cluster.settle(db)
    by_litestream = file.with_name("litestream.db")
    run(litestream(LITESTREAMS[0]), "restore", "-o", by_litestream, line["url"])
    assert shell(by_litestream, ".sha3sum").stdout == shell(file, ".sha3sum").stdout


JOURNAL = ["PRAGMA journal_mode = delete"]
HABITS = KINDS | {
    "journal": JOURNAL,
    "exclusive journal": [*JOURNAL, "PRAGMA locking_mode = exclusive"],
    "page size": [*JOURNAL, "PRAGMA page_size = 1024", "VACUUM"],
}


@pytest.mark.parametrize("habit", HABITS)
def test_backup_works_in_every_locking_and_journal_mode(cluster, db, target, file, habit):
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE)
    leader = cluster.leader()
    back_up(leader)
    with leader.client(db) as program:
        for statement in HABITS[habit]:
            program.run(statement)
        for count in (40, 80):
            program.run(ROWS)
            back_up(leader)
            target.restore(db, file)
            assert rows(file) == count


def test_backup_is_consistent_while_a_journal_writer_overwrites_pages(cluster, db, tmp_path, file):
    """The writer never releases its lock, and keeps changing the last page of 20 MB."""
    large = "INSERT INTO t VALUES (randomblob(20000000))"
    cluster.create(db, TABLE, large, "CREATE TABLE counter AS SELECT 0 AS n")
    leader, target = cluster.leader(), Target.in_directory(tmp_path / "backup")

    def backup():
        with backing_up(cluster.nodes, target):
            back_up(leader)

    with leader.client(db) as program, ThreadPoolExecutor() as pool:
        for statement in HABITS["exclusive journal"]:
            program.run(statement)
        done = pool.submit(backup)
        while not done.done():
            program.run("UPDATE counter SET n = n + 1")
        done.result()
    (leader.mount / db).unlink()
    target.restore(db, file)
    assert rows(file) == 1


def test_a_corrupt_page_is_not_backed_up(cluster, db, tmp_path, file):
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE, ROWS)
    leader, target = cluster.leader(), Target.in_directory(tmp_path / "backup")
    wait_for(lambda: checkpointed(leader, db), 20, "a checkpoint")
    flip(leader, db, 10)
    with backing_up(cluster.nodes, target):
        wait_for(lambda: back_up(leader, check=False).returncode == 0, 30, "the mended page")
    assert target.restore(db, file)["position"] == leader.position(db)


def test_a_restore_in_place_works_with_open_programs_and_can_be_undone(cluster, db, target):
    configure(cluster.nodes, interval="1h")
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE, ROWS)
    node, other = cluster.followers()
    back_up(node)
    before = moment()

    def restore(*options, check=True):
        return cluster.command("restore", db, "--config", node.config, *options, check=check)

    with other.client(db) as reader, node.client(db) as writer:
        writer.run("DELETE FROM t WHERE rowid > 1")
        replaced = cluster.settle(db)
        assert reader.one(COUNT) == 1
        done = json.loads(restore("--in-place", "--at", before, "--json").stdout)
        assert done["undo_position"] == replaced
        assert int(cluster.settle(db)[:16], 16) == int(replaced[:16], 16) + 1, "one transaction"
        assert reader.one(COUNT) == writer.one(COUNT) == 40
        restore("--in-place", "--position", replaced)
        assert writer.one(COUNT) == 1
    restore("--as", f"old-{db}", "--at", before)
    assert node.sql(f"old-{db}", COUNT) == [[40]]
    assert "is there already" in refusal(restore("--as", f"old-{db}", check=False))
    (node.mount / db).unlink()
    back_up(node)
    assert "was deleted" in refusal(restore("--in-place", "--at", "now", check=False))
    restore("--in-place", "--at", before)
    cluster.same(db)
    assert other.sql(db, COUNT) == [[40]]
    # Without a backup of the replaced database, the restore could not be undone.
    configure(cluster.nodes, targets=[])
    node.sql(db, ROWS)
    again = ["--in-place", "--at", before, "--from", target.url]
    assert "--force" in refusal(restore(*again, check=False))
    assert node.sql(db, COUNT) == [[80]]
    restore(*again, "--force")
    assert node.sql(db, COUNT) == [[40]]


def test_a_drill_on_a_follower_reports_damage_and_the_backup_is_repaired(cluster, db, target, file):
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE, ROWS)
    leader = cluster.leader()
    back_up(leader)
    assert "are intact" in target.command("backup", "drill").stdout
    for whole in (target.directory / db).glob("*/ltx/9/*"):
        os.truncate(whole, 120)
    assert "is damaged" in refusal(target.command("backup", "drill", check=False))
    assert "is damaged" in refusal(target.command("restore", db, file, check=False))
    assert not list(file.parent.glob("restored*"))
    configure(cluster.nodes, drill_interval="1h")
    for node in cluster.nodes:
        assert db in wait_for(lambda one=node: status(one)["drill_failure"], 30, "the drill")
        assert f'backup_drill_failed{{target="{target.url}"}} 1' in node.ask("/metrics")[1]
    assert (
        "the last test restore failed"
        in cluster.command("status", "--config", leader.config).stdout
    )
    configure(cluster.nodes, drill_interval="1s")
    wait_for(lambda: status(leader)["proven_ms"], 30, "a drill of the new copy")
    wait_for(lambda: status(leader)["drill_node"] != cluster.leader().name, 30, "a follower's")


def test_a_changed_backup_is_drilled_sooner(cluster, db, target):
    names = [f"0-idle-{db}", db]
    for name in names:
        cluster.create(name, "PRAGMA journal_mode = wal", TABLE, ROWS)
    leader = cluster.leader()
    back_up(leader)
    configure(cluster.nodes, drill_interval="24h", drill_changed_interval="1s")
    wait_for(lambda: status(leader)["proven_ms"], 30, "the drill of all")
    for name in names:
        for whole in (target.directory / name).glob("*/ltx/9/*"):
            os.truncate(whole, 120)
    leader.sql(db, ROWS)
    assert f"/{db}/" in wait_for(lambda: status(leader)["drill_failure"], 30, "the next drill")


@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_a_restore_in_place_with_another_page_size(cluster, db, target, mode):
    cluster.create(db, TABLE, ROWS)
    node, other = cluster.followers()
    back_up(node)
    before = moment()
    node.sql(db, *HABITS["page size"], ROWS, f"PRAGMA journal_mode = {mode}")
    cluster.command("restore", db, "--config", node.config, "--in-place", "--at", before)
    cluster.settle(db)
    assert other.sql(db, COUNT) == [[40]]
    assert other.sql(db, "PRAGMA integrity_check") == [["ok"]]


def test_an_encrypted_backup_is_restored(cluster, db, tmp_path, file):
    key, other = tmp_path / "key", tmp_path / "other"
    key.write_text("k" * 44 + "\n")
    target = Target.in_directory(tmp_path / "backup", key_file=key)
    cluster.create(db, TABLE, *[ROWS] * 4, "INSERT INTO t VALUES ('confidential')")
    with backing_up(cluster.nodes, target):
        back_up(cluster.leader())
        cluster.command("switchover", "--dir", cluster.directory)
        cluster.leader().sql(db, ROWS)
        back_up(cluster.leader())
    until_uploads_end(cluster.nodes)
    stored = b"".join(target.files().values())
    assert b"confidential" not in stored and b"SQLite format" not in stored
    key.write_text("k" * 44 + "\r\n", encoding="utf-16")
    target.restore(db, file)
    assert rows(file) == 201
    assert "is encrypted" in refusal(Target(target.url).command("backup", "list", check=False))
    for text, why in (("o" * 44, "with this key"), ("password", "fewer than 32")):
        other.write_text(text)
        wrong = Target(target.url, key_file=other)
        assert why in refusal(wrong.command("backup", "list", check=False))


def test_backup_recovers_from_a_missing_or_emptied_directory(cluster, db, target, tmp_path, file):
    cluster.create(db, "PRAGMA journal_mode = wal", TABLE, ROWS)
    leader = cluster.leader()
    back_up(leader)
    away = target.directory.rename(tmp_path / "away")
    leader.sql(db, ROWS)
    assert "is its disk mounted?" in refusal(back_up(leader, check=False))
    wait_for(lambda: status(cluster.followers()[0])["behind_ms"] > 1000, 20, "the backlog")
    assert not target.directory.exists(), "nothing is written where the disk should be"
    away.rename(target.directory)
    back_up(leader)
    shutil.rmtree(target.directory.rename(away))
    target.directory.mkdir()
    back_up(leader)
    target.restore(db, file)
    assert rows(file) == 80


def test_a_target_that_the_leader_lacks_is_reported(cluster, tmp_path):
    node = cluster.followers()[0]
    with backing_up([node], Target.in_directory(tmp_path / "backup")):
        wait_for(lambda: "to all nodes" in str(status(node)) or node.is_primary(), 20, "the hint")


def test_a_backup_by_litestream_0_3_is_left_alone(cluster, tmp_path):
    target = Target.in_directory(tmp_path / "backup")
    (target.directory / "app.db/generations/0123456789abcdef/snapshots").mkdir(parents=True)
    assert "Litestream 0.3" in refusal_to_set(cluster.leader(), target)
    assert "Litestream 0.3" in refusal(target.command("backup", "list", check=False))
    assert not target.files()


def test_backup_and_restore_report_a_full_disk(cluster, db, tmp_path):
    small = Target.in_directory(tmp_path / "small")
    cluster.create(db, TABLE, *[ROWS] * 4)
    run("mount", "-t", "tmpfs", "-o", "size=200k", "tmpfs", small.directory)
    try:
        with backing_up(cluster.nodes, small):
            assert "No space left" in refusal(back_up(cluster.leader(), check=False))
            run("mount", "-o", "remount,size=100m", small.directory)
            wait_for(lambda: back_up(cluster.leader(), check=False).returncode == 0, 30, "room")
        until_uploads_end(cluster.nodes)
        size = shutil.disk_usage(small.directory).used + 100_000
        run("mount", "-o", f"remount,size={size}", small.directory)
        before = small.files()
        assert "make room" in refusal(
            small.command("restore", db, small.directory / "x", check=False)
        )
        assert small.files() == before
    finally:
        run("umount", "-l", small.directory)


def test_an_encrypted_file_of_another_database_is_refused(cluster, db, tmp_path, file):
    (tmp_path / "key").write_text("k" * 32)
    target, node = (
        Target.in_directory(tmp_path / "backup", key_file=tmp_path / "key"),
        cluster.leader(),
    )
    names = [f"{who}-{db}" for who in ("alice", "bob")]
    for name in names:
        node.sql(name, "PRAGMA journal_mode = wal", TABLE, ROWS)
    with backing_up(cluster.nodes, target):
        back_up(node)
    alice, bob = (next((target.directory / name).glob("*/ltx/9/*.ltx")) for name in names)
    assert alice.name == bob.name
    shutil.copyfile(bob, alice)
    assert "another database" in refusal(target.command("restore", names[0], file, check=False))
