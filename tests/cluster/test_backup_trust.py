"""A restore is right or it fails, and named states outlive the lines. src/backup/tests has the same with a simulated clock."""

import json
import os
import re
import shutil

import pytest
from test_restore_exact import describe, rot, sh

from harness import PROGRAM, run, wait_for
from harness.backups import (
    TABLE,
    Target,
    back_up,
    backing_up,
    moment,
    refusal,
    refusal_to_set,
    until_uploads_end,
)
from harness.exit_codes import DATA


@pytest.fixture(scope="module")
def cluster(make_cluster):
    return make_cluster(nodes=1)


@pytest.fixture
def node(cluster):
    return cluster.nodes[0]


@pytest.fixture
def target(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return Target.in_directory(tmp_path / "backup")


@pytest.fixture
def shop(node):
    run("mkdir", node.mount / "shop")
    node.sql("shop/app.db", TABLE)
    yield node.mount / "shop"
    run("rm", "-r", node.mount / "shop")


def change(node, shop):
    """Returns what the directory has afterwards, and a time at which the backup has that."""
    sh(shop, "head -c 200000 /dev/urandom > large; date +%N >> small")
    node.sql("shop/app.db", "INSERT INTO t VALUES (random())")
    back_up(node)
    return describe(shop), moment()


def command(node, *words, check=True):
    return run(PROGRAM, *words, "--config", node.config, check=check)


def cut(path):
    os.truncate(path, path.stat().st_size // 2)


def test_each_object_is_damaged_removed_and_truncated_in_turn(node, shop, target, tmp_path):
    with backing_up([node], target, interval="1h"):
        change(node, shop)
        newest, _ = change(node, shop)
    until_uploads_end([node])
    copy, failures = tmp_path / "copy", 0
    for path, content in target.files().items():
        for harm in (rot, cut, os.unlink):
            harm(path)
            done = target.command("restore", "shop", copy, check=False)
            case = f"{harm.__name__} {path}: {done.stderr}"
            if done.returncode:
                failures += 1
                assert done.returncode == DATA and not copy.exists(), case
                assert target.command("backup", "drill", check=False).returncode == DATA, case
            else:
                assert describe(copy) == newest, case
                shutil.rmtree(copy)
            path.write_bytes(content)
    assert failures >= 20


def test_an_older_state_is_restored_only_by_its_own_time(node, shop, target):
    with backing_up([node], target, interval="1h"):
        older, at = change(node, shop)
        newest, _ = change(node, shop)
    until_uploads_end([node])
    older_ms = json.loads(target.command("backup", "list", "--at", at, "--json").stdout)["time_ms"]
    for path in target.directory.glob(".catalog/moments/*/*"):
        if json.loads(path.read_text())["time_ms"] > older_ms:
            path.write_bytes(path.read_bytes().replace(b"shop/", b"rhop/"))
    restore = ["restore", "shop", "--in-place", "--force", "--from", target.url]
    done = command(node, *restore, check=False)
    assert done.returncode == DATA and describe(shop) == newest
    assert "its checksum is wrong" in refusal(done)
    listed = json.loads(target.command("backup", "list", "shop", "--json").stdout)
    assert "its checksum is wrong" in listed["older"]
    command(node, *restore, "--at", done.stderr.split()[-1])
    assert describe(shop) == older


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_named_state_is_restored_without_any_line(node, shop, target, tmp_path, is_encrypted):
    if is_encrypted:
        (tmp_path / "key").write_text("k" * 32)
        target = Target.in_directory(target.directory, key_file=tmp_path / "key")
    states = {}
    with backing_up([node], target):
        for name in ("first", "second", "third"):
            states[name], _ = change(node, shop)
            command(node, "backup", "keep", name)
        assert "already" in refusal(command(node, "backup", "keep", "first", check=False))
        assert "cannot name" in command(node, "backup", "keep", "10m", check=False).stderr
        command(node, "restore", "shop", "--in-place", "--at", "first")
        assert describe(shop) == states["first"]
        command(node, "backup", "forget", "second")
        assert "no restore point" in refusal(command(node, "backup", "forget", "x", check=False))
        listed = json.loads(command(node, "backup", "list", "--kept", "--json").stdout)
        assert [one["names"] for one in listed if one["names"]] == [["first"], ["third"]]
        assert "third" in command(node, "backup", "list").stdout
        code, contents = node.by_socket("/backup/contents?at=third", timeout=60)
        assert code == 200 and contents["kept"] == listed

        def is_restored_from_copies():
            copy = Target(f"file://{tmp_path}/without-lines")
            copy.secrets = target.secrets
            for directory in (tmp_path / "without-lines", *(tmp_path / name for name in states)):
                shutil.rmtree(directory, ignore_errors=True)
            left_out = shutil.ignore_patterns("ltx", "moments", ".????????????????")
            shutil.copytree(target.directory, tmp_path / "without-lines", ignore=left_out)
            return all(
                copy.command(
                    "restore", "shop", tmp_path / name, "--at", name, check=False
                ).returncode
                == 0
                for name in ("first", "third")
            )

        wait_for(is_restored_from_copies, 60, "the copies")
        target.command("backup", "drill")
    for name in ("first", "third"):
        assert describe(tmp_path / name) == states[name]


def test_a_target_that_cannot_work_is_refused_when_it_is_set(node, target, tmp_path):
    (key := tmp_path / "key").write_text("k" * 32)
    with backing_up([node], target):
        back_up(node)
    read_only = Target.in_directory(tmp_path / "read-only")
    run("mount", "-t", "tmpfs", "-o", "ro", "none", read_only.directory)
    try:
        for wrong, why in [
            (Target(f"file://{tmp_path}/none"), "is its disk mounted?"),
            (read_only, "Read-only file system"),
            (Target(target.url, key_file=key), "is not encrypted"),
            (Target(target.url, key_file="/dev/zero"), "larger than 1 MiB"),
        ]:
            assert why in refusal_to_set(node, wrong)
    finally:
        run("umount", read_only.directory)
    done = command(node, "config", "set", "backup.targets", f"file://{tmp_path}/none", check=False)
    assert "is its disk mounted?" in refusal(done)
    assert not list(target.directory.glob(".probe*"))


def test_the_api_refuses_bad_restores_in_its_own_words(node, shop, target):
    definitions = node.mount / ".litefs-py-apps"

    def error(**request):
        code, answer = node.by_socket("/restore?timeout=60s", "POST", request, timeout=70)
        assert code == 412 and not re.search(r"--[a-z]", answer["error"]), answer
        return answer["error"]

    assert "no backup.targets" in error(path="shop")
    with backing_up([node], target):
        sh(node.mount, "mkdir -p .litefs-py-apps/web; echo 1 > .litefs-py-apps/web/one")
        _, at = change(node, shop)
        sh(definitions, "echo 2 > web/two")
        assert "is not a time" in error(path="shop", at="teatime")
        assert "in the future" in error(path="shop", at="2999-01-01T00:00:00Z")
        assert "no backup of" in error(path="none", at=at)
        assert "no backup of" in error(path="none")
        assert "only a database" in error(path=".", position="1")
        assert "space" in error(path="shop", new_name=" ")
        assert "definitions" in error(path="shop", new_name=".litefs-py-apps/shop")
        entries = node.by_socket("/backup/contents", timeout=60)[1]["entries"]
        assert {entry["path"].split("/")[0] for entry in entries} == {"shop"}
        for path in (".", ".litefs-py-apps"):
            sh(definitions, "echo changed > web/one")
            command(node, "restore", path, "--in-place", "--at", at)
    assert sh(definitions, "cat web/*") == "1\n2\n"
    run("rm", "-r", definitions)
