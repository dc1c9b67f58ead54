"""Restores of files and directories, with their databases, as of one moment."""

import json
import os
import sqlite3
import sys
import time
from contextlib import closing, nullcontext

import pytest

from harness import PROGRAM, Machine, end_process, run, spawn, taken_down, wait_for
from harness.backups import ROWS, TABLE, Target, back_up, backing_up, moment, refusal, rows
from harness.guards import application_name, running

COUNT = "SELECT count(*) FROM t"

# Prints the type, mode, owner and content of everything under a path. The content of a database is its dump.
DESCRIBE = """
import json, os, sqlite3, sys
top, found = sys.argv[1], {}
def describe(path):
    stat = os.lstat(path)
    if os.path.islink(path):
        content = os.readlink(path)
    elif os.path.isdir(path):
        content = None
        for name in os.listdir(path):
            if not name.endswith(("-wal", "-shm", "-pos")):
                describe(os.path.join(path, name))
    elif path.endswith(".db"):
        connection = sqlite3.connect(path)
        content = list(connection.iterdump())
        connection.close()
    else:
        content = [open(path, "rb").read().hex(), stat.st_mtime_ns]
    found[os.path.relpath(path, top)] = [oct(stat.st_mode), stat.st_uid, stat.st_gid, content]
describe(top)
print(json.dumps(found))
"""

# Each turn makes a file, and then adds its name to two databases, the first one first.
UPLOADER = """
import itertools, os, sqlite3, sys
os.chdir(sys.argv[1])
databases = [sqlite3.connect(name, 30, isolation_level=None) for name in ("first.db", "second.db")]
for number in itertools.count():
    name = f"{sys.argv[2]}-{number}"
    with open(name, "wb") as file:
        file.write(os.urandom(20_000))
    for database in databases:
        database.execute("INSERT INTO t VALUES (?)", [name])
"""


def describe(path):
    return json.loads(run(sys.executable, "-c", DESCRIBE, path).stdout)


def private(described):
    """What a copy outside the mount is like. Only root can reach the mount, so only the owner can use the copy's top."""
    mode, *rest = described["."]
    return described | {".": [oct(int(mode, 8) & ~0o077), *rest]}


@pytest.fixture
def target(cluster, tmp_path):
    target = Target.in_directory(tmp_path / "backup")
    with backing_up(cluster.nodes, target, exclude=["*/cache.db"]):
        yield target


@pytest.fixture
def node(cluster):
    return cluster.followers()[0]


@pytest.fixture
def restore(node, target):
    def restore(*arguments, check=True, **options):
        return run(PROGRAM, "restore", *arguments, "--config", node.config, check=check, **options)

    return restore


@pytest.fixture
def shop(node, target, db):
    """A backed-up directory with entries of every kind."""
    shop = node.mount / db.removesuffix(".db")
    script = """mkdir -p "$1"/uploads/empty "$1"/data && cd "$1" &&
        echo first > uploads/a.pdf && head -c 200000 /dev/urandom > "uploads/é b.bin" && : > uploads/nothing &&
        ln -s uploads/a.pdf latest && touch -d '2020-02-02 02:02' uploads/a.pdf"""
    run("sh", "-c", script, "sh", shop)
    node.sql(f"{shop.name}/data/shop.db", "PRAGMA journal_mode = wal", TABLE, ROWS)
    run("chown", "-hR", "1001:1002", shop)
    run("chmod", "0640", shop / "data/shop.db", shop / "uploads/a.pdf")
    run("chmod", "2750", shop / "data")
    back_up(node)
    return shop


def damage(node, shop):
    script = """cd "$1" && echo second > uploads/a.pdf && rm "uploads/é b.bin" latest && mkdir latest new &&
        rmdir uploads/empty && echo x > uploads/empty && echo x > new/file && chmod 0777 uploads data/shop.db"""
    run("sh", "-c", script, "sh", shop)
    node.sql(f"{shop.name}/data/shop.db", "DELETE FROM t")
    node.sql(f"{shop.name}/new/later.db", TABLE, ROWS)


def test_a_directory_is_restored_in_place_and_that_is_undone(cluster, node, shop, restore):
    before, at = describe(shop), moment()
    damage(node, shop)
    outside = shop.with_name(f"{shop.name}-outside")
    run("sh", "-c", 'echo later > "$1"', "sh", outside)
    damaged = describe(shop)
    cluster.leader().barrier()
    with cluster.leader().client(f"{shop.name}/data/shop.db") as reader:
        assert reader.one(COUNT) == 0
        said = restore(shop.name, "--in-place", "--at", at).stdout
        cluster.leader().barrier()
        assert reader.one(COUNT) == 40
    assert "of the log" in said and "2 that were made later were removed" in said
    assert describe(cluster.leader().mount / shop.name) == before
    assert run("cat", outside).stdout == "later\n"
    restore(shop.name, "--in-place", "--at", said.split()[-1])
    assert describe(shop) == damaged


def test_a_deleted_directory_is_restored_to_any_path(node, shop, restore, tmp_path):
    before, at = describe(shop), moment()
    run("rm", "-r", shop)
    back_up(node)
    assert "name a time" in refusal(restore(shop.name, "--in-place", check=False))
    restore(f"{shop.name}/", tmp_path / "copy", "--at", at)
    assert describe(tmp_path / "copy") == private(before)
    assert "is there already" in refusal(
        restore(shop.name, tmp_path / "copy", "--at", at, check=False)
    )
    restore(shop.name, "--as", f"{shop.name}-before", "--at", at)
    assert describe(f"{shop}-before") == before and not shop.exists()
    restore(shop, "--in-place", "--at", at)
    assert describe(shop) == before


def test_one_file_is_restored_and_nothing_else(node, shop, restore, tmp_path):
    file, at = describe(shop / "uploads/a.pdf"), moment()
    damage(node, shop)
    expected = describe(shop) | {"uploads/a.pdf": file["."]}
    restore(f"{shop.name}/uploads/a.pdf", tmp_path / "a.pdf", "--at", at)
    assert describe(tmp_path / "a.pdf") == private(file)
    restore(f"{shop.name}/uploads/a.pdf", "--in-place", "--at", at)
    assert describe(shop) == expected


def test_a_restored_database_has_its_owner_and_directories(node, shop, restore):
    before = describe(shop / "data")
    run("rm", "-r", shop)
    back_up(node)
    restore(f"{shop.name}/data/shop.db", "--in-place")
    assert describe(shop / "data") == before


def test_a_database_that_was_only_copied_is_restored(cluster, node, shop, restore, tmp_path):
    name = f"{shop.name}/copy.db"
    run("cp", shop / "data/shop.db", shop / "copy.db")
    back_up(node)
    at = moment()
    with node.client(name) as client:
        client.run("DELETE FROM t")
        restore(name, tmp_path / "copy.db", "--at", at)
        assert rows(tmp_path / "copy.db") == 40
        run("sh", "-c", 'echo x > "$1/later"; rm "$1/uploads/a.pdf"', "sh", shop)
        said = restore("--all", "--at", at).stdout
        assert client.one(COUNT) == 40
    assert run("cat", shop / "uploads/a.pdf", shop / "later").stdout == "first\nx\n"
    assert "1 that were made later stay" in said


def test_restoring_a_database_swapped_by_rename_can_be_undone(node, shop, restore):
    name, at = f"{shop.name}/data/shop.db", moment()
    node.sql(name, "DELETE FROM t", f"VACUUM INTO '{shop}/compact.db'")
    run("mv", shop / "compact.db", shop / "data/shop.db")
    said = restore(name, "--in-place", "--at", at).stdout
    assert node.sql(name, COUNT) == [[40]]
    restore(name, "--in-place", "--position", said.split()[-1])
    assert node.sql(name, COUNT) == [[0]]


def test_a_database_without_a_backup_is_left_alone(node, shop, restore):
    node.sql(f"{shop.name}/cache.db", TABLE, ROWS)
    back_up(node)
    at = moment()
    node.sql(f"{shop.name}/data/cache.db", TABLE, ROWS)
    restore(shop.name, "--in-place", "--at", at)
    for name in ("cache.db", "data/cache.db"):
        assert node.sql(f"{shop.name}/{name}", COUNT) == [[40]]


def test_the_files_of_an_earlier_time_are_listed(node, shop, target):
    at = moment()
    damage(node, shop)
    back_up(node)
    listed = json.loads(target.command("backup", "list", shop.name, "--at", at, "--json").stdout)
    entries = {entry["path"].removeprefix(shop.name): entry for entry in listed["entries"]}
    assert {path: entry["kind"] for path, entry in entries.items()} == {
        "": "folder",
        "/data": "folder",
        "/data/shop.db": "database",
        "/latest": "link",
        "/uploads": "folder",
        "/uploads/a.pdf": "file",
        "/uploads/empty": "folder",
        "/uploads/nothing": "file",
        "/uploads/é b.bin": "file",
    }
    file = entries["/uploads/a.pdf"]
    assert (file["bytes"], file["uid"], file["gid"], file["mode"]) == (6, 1001, 1002, 0o640)
    assert "new/later.db" in target.command("backup", "list", shop.name).stdout
    query = f"path={shop.name}&at={at.replace('+', '%2B')}"
    assert node.by_socket(f"/backup/contents?{query}", timeout=60) == (200, listed)
    assert node.ask(f"/backup/contents?{query}")[0] == 403
    request = {"path": f"{shop.name}/uploads", "at": at}
    code, answer = node.by_socket("/restore?timeout=60s", "POST", request, timeout=70)
    assert code == 200 and answer["restored"]["undo_at"], answer
    assert run("cat", shop / "uploads/a.pdf").stdout == "first\n"


def test_bad_input_changes_nothing(node, shop, restore, tmp_path):
    damage(node, shop)
    before = describe(shop)
    for arguments, why in [
        ([f"{shop.name}/none"], "there is no backup of"),
        ([shop.name, "--at", "2020-01-01T00:00Z"], "there is no backup of"),
        ([shop.name, "--at", "2999-01-01T00:00Z"], "in the future"),
        ([shop.name, "--at", "teatime"], "write '10 minutes ago'"),
        ([f"{shop.name}/../.."], "has .. in it"),
        (["/etc"], "is not on the mount"),
    ]:
        assert why in refusal(restore(*arguments, "--in-place", check=False))
    assert describe(shop) == before
    small = tmp_path / "small"
    small.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=16k", "none", small)
    try:
        assert "make room" in refusal(restore(shop.name, small / "copy", check=False))
        assert not list(small.iterdir())
    finally:
        run("umount", small)


def test_a_time_without_a_zone_is_refused_in_a_script(shop, restore, tmp_path):
    east = {**os.environ, "TZ": "EAT-3"}
    local = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(time.time() + 1 + 3 * 3600))
    why = refusal(restore(shop.name, tmp_path / "copy", "--at", local, check=False, env=east))
    assert "has no zone" in why and f"write '{local} +03:00'" in why
    # West of UTC, the same digits are an earlier time, of which the backup may have a state.
    west = {**os.environ, "TZ": "EST5"}
    digits = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(time.time() + 1))
    assert "has no zone" in refusal(
        restore(shop.name, "--in-place", "--at", digits, check=False, env=west)
    )
    said = restore(shop.name, tmp_path / "copy", "--at", local.split()[1], env=east).stdout
    assert f"({local} +03:00)" in said


def test_one_working_target_is_enough(cluster, node, db, tmp_path):
    gone, good = (Target.in_directory(tmp_path / name) for name in ("gone", "good"))
    node.sql(db, TABLE, ROWS)
    with backing_up(cluster.nodes, gone, good):
        back_up(node)
        drilled = cluster.command("backup", "drill", "--config", node.config).stdout
        assert [line.split(": ")[0] for line in drilled.splitlines()] == [gone.url, good.url]
        at = moment()
        gone.remove()
        node.sql(db, "DELETE FROM t")
        said = cluster.command("restore", db, "--in-place", "--at", at, "--config", node.config)
        assert "To take it back" in said.stdout and node.sql(db, COUNT) == [[40]]


def names(file):
    with closing(sqlite3.connect(file)) as database:
        return {name for (name,) in database.execute("SELECT x FROM t")}


def check_is_one_state(directory):
    """Returns the number of rows."""
    first, second = names(directory / "first.db"), names(directory / "second.db")
    files = {file.name for file in directory.glob("n*") if file.stat().st_size == 20_000}
    assert second <= first <= files
    assert len(files) <= len(second) + 3, "each writer is within one turn"
    return len(second)


@pytest.mark.parametrize("is_guarded", [False, True], ids=["all-nodes", "write-behind"])
def test_restored_rows_and_files_are_consistent_at_any_time(cluster, db, tmp_path, is_guarded):
    """A restore takes all databases and files of a directory from one moment, even though programs kept writing."""
    target, directory, times = Target.in_directory(tmp_path / "backup"), db.removesuffix(".db"), []
    directory = application_name(directory)
    run("mkdir", cluster.leader().mount / directory)
    for name in ("first.db", "second.db"):
        cluster.create(f"{directory}/{name}", "PRAGMA journal_mode = wal", TABLE)

    def restored(at, into):
        return json.loads(target.command("restore", directory, into, "--at", at, "--json").stdout)

    def has_later_moment():
        listed = target.command("backup", "list", directory, "--at", "now", "--json").stdout
        time_ms = json.loads(listed)["time_ms"]
        return time_ms > max(times, default=began * 1000) and time_ms

    nodes = cluster.followers()[:1] if is_guarded else cluster.nodes
    guarding = running(nodes[0], directory, "--write-behind") if is_guarded else nullcontext()
    with guarding, backing_up(cluster.nodes, target, interval="100ms"):
        back_up(cluster.leader())
        command, began = [sys.executable, "-c", UPLOADER], time.time()
        writers = [
            spawn(*command, node.mount / directory, node.name, log=tmp_path / "log")
            for node in nodes
        ]
        try:
            for _ in range(6):
                times.append(wait_for(has_later_moment, 60, "a moment while all nodes write"))
            assert all(writer.poll() is None for writer in writers), (tmp_path / "log").read_text()
        finally:
            for writer in writers:
                writer.kill()
                end_process(writer)
    counts = []
    for time_ms in times:
        copy = tmp_path / str(time_ms)
        assert restored(f"@{time_ms / 1000:.3f}", copy)["time_ms"] == time_ms
        counts.append(check_is_one_state(copy))
    assert counts == sorted(counts) and counts[-1] > counts[0]
    with taken_down([Machine(tmp_path, "new", PROGRAM)]) as (new,):
        at = ["--at", f"@{times[3] / 1000:.3f}"]
        said = new.cli(
            "init", "--cluster", "new", *new.place(), "--restore", target.url, *at, check=True
        )
        assert "of the log" in said.stdout
        new.configure().start()
        run("cp", "-r", new.mount / directory, tmp_path / "of-new")
    assert check_is_one_state(tmp_path / "of-new") == counts[3]


def test_a_restore_has_the_last_small_writes_into_a_large_file(cluster, target, db, tmp_path):
    """The writes are patches of a block, and exist only as records in the log when the backup is asked for."""
    node, name = cluster.followers()[0], application_name(db)
    large, copy = node.mount / name / "large", tmp_path / "copy"
    patch = ["dd", "if=/dev/urandom", f"of={large}", "bs=100", "count=1", "conv=notrunc"]
    with running(node, name):
        run("dd", "if=/dev/urandom", f"of={large}", "bs=1M", "count=5")
        for place in (0, 1, 30_000):
            run(*patch, f"seek={place}")
        back_up(cluster.leader())
        at = moment()
        target.command("restore", f"{name}/large", copy)
        run("cmp", large, copy)
        run(*patch, "seek=7")
    cluster.command("restore", f"{name}/large", "--in-place", "--at", at, "--config", node.config)
    node.barrier()
    run("cmp", large, copy)
