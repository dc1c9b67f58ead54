"""A restore gives exactly the old state or changes nothing, also if the backup or the mount is damaged."""

import hashlib
import json
import os
import sys

import pytest

from harness import PROGRAM, Machine, run, taken_down
from harness.backups import TABLE, Target, back_up, backing_up, moment, refusal

# Prints the attributes, the other names and the content of everything in a directory. Of a file, it reads 8 MiB.
DESCRIBE = """
import hashlib, json, os, pathlib, sqlite3, sys
os.chdir(sys.argv[1])
paths = sorted(path for path in pathlib.Path().rglob("*") if not path.name.endswith(("-wal", "-shm", "-pos")))
def content(path, stat):
    if path.is_dir():
        return None
    if path.suffix == ".db":
        return sqlite3.connect(path, 30).execute("SELECT x FROM t").fetchall()
    with open(path, "rb") as file:
        return [stat.st_size, stat.st_mtime_ns, hashlib.sha256(file.read(8 << 20)).hexdigest()]
def describe(path):
    stat, names = path.stat(), [str(other) for other in paths if other.samefile(path)]
    xattrs = {name: os.getxattr(path, name).hex() for name in os.listxattr(path) if name.startswith("user.")}
    return [stat.st_mode, path.is_dir() or stat.st_nlink, names, xattrs, content(path, stat)]
print(json.dumps({str(path): describe(path) for path in paths}))
"""


def describe(directory):
    return json.loads(run(sys.executable, "-c", DESCRIBE, directory).stdout)


def sh(directory, script):
    return run("sh", "-ec", f'cd "$1"; {script}', "sh", directory).stdout


def set_xattr(path, name):
    run(sys.executable, "-c", "import os, sys; os.setxattr(*sys.argv[1:], b'1')", path, name)


def rot(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def hash_of(file):
    """The part of the hash that is in the name of a block."""
    return run("sha256sum", file).stdout[:32]


@pytest.fixture(scope="module")
def cluster(make_cluster):
    return make_cluster(nodes=1)


@pytest.fixture
def node(cluster):
    return cluster.nodes[0]


@pytest.fixture
def target(node, tmp_path):
    target = Target.in_directory(tmp_path / "backup")
    with backing_up([node], target):
        yield target


@pytest.fixture
def app(node, tmp_path, monkeypatch):
    """An empty directory on the mount."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    app = node.mount / hashlib.sha256(bytes(tmp_path)).hexdigest()[:8]
    run("mkdir", app)
    return app


@pytest.fixture
def restore(node, app):
    def restore(*arguments, check=True, limits=":"):
        command = [PROGRAM, "restore", app.name, *arguments, "--config", node.config]
        return run("sh", "-c", f'{limits}; exec "$@"', "sh", *command, check=check)

    return restore


def write_version(node, app, number):
    """Returns a time at which the backup has it."""
    sh(app, "for name in a b c; do head -c 200000 /dev/urandom > $name; done")
    for name in ("one.db", "two.db"):
        node.sql(f"{app.name}/{name}", *[TABLE] * (number == 1), f"INSERT INTO t VALUES ({number})")
    back_up(node)
    return moment()


def test_a_damaged_block_changes_nothing_unless_it_is_skipped(node, app, target, restore, tmp_path):
    """A restore checks all that it needs before it changes its destination. With `--skip-damaged`, it restores the rest
    and names what it has left out."""
    at, old, copy = write_version(node, app, 1), describe(app), tmp_path / "copy"
    (block,) = target.directory.glob(f".litefs-files/blocks/*-{hash_of(app / 'b')}")
    write_version(node, app, 2)
    new = describe(app)
    rot(block)
    for into in ("--in-place", copy):
        done = restore(into, "--at", at, "--force", check=False)
        assert describe(app) == new and not copy.exists()
        assert f"{app.name}/b cannot be restored" in refusal(done)

    done = restore(copy, "--at", at, "--skip-damaged", check=False)
    assert done.returncode == 65 and f"{app.name}/b was not restored" in refusal(done)
    assert describe(copy) == {name: one for name, one in old.items() if name != "b"}
    assert not list(tmp_path.glob(".litefs-restore-*"))

    request = {"path": app.name, "at": at, "skip_damaged": True}
    code, answer = node.by_socket("/restore?timeout=60s", "POST", request, timeout=70)
    assert code == 200, answer
    assert [one["path"] for one in answer["restored"]["skipped"]] == [f"{app.name}/b"]
    assert describe(app) == old | {"b": new["b"]}

    with taken_down([Machine(tmp_path, "new", PROGRAM)]) as (machine,):
        init = ["init", "--cluster", "new", *machine.place(), "--restore", target.url, "--at", at]
        assert "--skip-damaged" in refusal(machine.cli(*init))
        said = machine.cli(*init, "--skip-damaged", check=True).stderr
        assert f"{app.name}/b was not restored" in said
        machine.configure().start()
        assert hash_of(machine.mount / app.name / "c") == hash_of(copy / "c")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_drill_reads_the_blocks_of_earlier_states(node, app, tmp_path, is_encrypted):
    (tmp_path / "key").write_text("k" * 32)
    key = {"key_file": tmp_path / "key"} if is_encrypted else {}
    target = Target.in_directory(tmp_path / "backup", **key)
    with backing_up([node], target):
        for script in ("head -c 200000 /dev/urandom > a", "rm a"):
            sh(app, script)
            back_up(node)
    target.command("backup", "drill")
    block = max(target.directory.glob(".litefs-files/blocks/*"))
    rot(block)
    assert block.name in refusal(target.command("backup", "drill", check=False))


@pytest.mark.parametrize(
    "harm", [os.unlink, lambda path: os.truncate(path, 120)], ids=["gone", "cut"]
)
def test_a_damaged_database_can_be_skipped(node, app, restore, tmp_path, harm):
    target = Target.in_directory(tmp_path / "backup")
    with backing_up([node], target):
        at, old = write_version(node, app, 1), describe(app)
        write_version(node, app, 2)
    new, options = describe(app), ["--in-place", "--at", at, "--from", target.url, "--force"]
    for file in (target.directory / app.name).glob("two.db/*/ltx/*/*.ltx"):
        harm(file)
    assert restore(*options, check=False).returncode == 65 and describe(app) == new
    assert "two.db was not restored" in refusal(restore(*options, "--skip-damaged", check=False))
    assert describe(app) == old | {"two.db": new["two.db"]}


def test_a_failed_write_changes_nothing(node, app, target, restore):
    """The limit on the size of files fails the last file, or kills the command there."""
    sh(app, "echo 1 > a; truncate -s 1G z")
    back_up(node)
    at, old = moment(), describe(app)
    sh(app, "echo 2 > a; echo 2 > z")
    new, limit = describe(app), "ulimit -c 0; ulimit -f 200000"
    done = restore("--in-place", "--at", at, check=False, limits=f"trap '' XFSZ; {limit}")
    assert "File too large" in refusal(done) and describe(app) == new
    assert restore("--in-place", "--at", at, check=False, limits=limit).returncode
    assert new.items() <= describe(app).items()
    restore("--in-place", "--at", at)
    assert describe(app) == old


def test_in_place_equals_a_new_directory(node, app, target, restore, tmp_path):
    sh(
        app,
        "echo 1 > a; ln a b; echo 2 > c; echo 2 > d; chmod 600 d; echo 3 > e; echo 4 > f; mkdir g",
    )
    # A small change goes into the tree, so the file uses only parts of its first block.
    patch = "echo x | dd conv=notrunc bs=1"
    sh(app, f"head -c 4500000 /dev/urandom > large; {patch} of=large seek=70000; cp large same")
    sh(app, "truncate -s 1M hole")
    set_xattr(app / "e", "user.earlier")
    back_up(node)
    at, old = moment(), describe(app)
    outside = f"../{app.name}-outside"
    sh(app, f"rm a; ln -f c d; ln f {outside}; chmod 604 f")
    sh(app, f"{patch} of=large seek=300000; {patch} of=hole seek=300000")
    for name in "eg":
        set_xattr(app / name, "user.later")
    restore(tmp_path / "copy", "--at", at)
    restore("--in-place", "--at", at)
    assert describe(app) == describe(tmp_path / "copy") == old
    assert sh(app, f"stat -c %a {outside}") == "604\n"
    assert "\n0 of them were written" in restore("--in-place", "--at", at).stdout


def test_a_file_with_a_lost_block_is_restored(cluster, node, app, restore, tmp_path):
    target = Target.in_directory(tmp_path / "backup")
    sh(app, "head -c 200000 /dev/urandom > photo")
    with backing_up([node], target):
        back_up(node)
    old = describe(app)
    (block,) = node.data.glob(f"blocks/*/*-{hash_of(app / 'photo')}")
    cluster.stop()
    rot(block)
    cluster.start()
    assert "Input/output error" in run("sha256sum", app / "photo", check=False).stderr
    restore("--in-place", "--from", target.url, "--force")
    sh(app, "dd if=photo iflag=nocache count=0")
    assert describe(app) == old


def test_holes_need_no_room(node, app, target, restore, tmp_path):
    sh(app, "head -c 200000 /dev/urandom > disk; truncate -s 200G disk")
    back_up(node)
    at, old, small = moment(), describe(app), tmp_path / "small"
    sh(app, "rm disk")
    small.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=16m", "none", small)
    try:
        restore(small / "copy", "--at", at)
        restore("--in-place", "--at", at, limits=f"export TMPDIR={small}")
        assert describe(app) == describe(small / "copy") == old
    finally:
        run("umount", small)
