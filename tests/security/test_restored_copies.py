"""authenticated-access: who can restore from a backup in a directory, and who can read the copy."""

import os
import shutil
import stat
import tempfile
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from harness import PROGRAM, Machine, run, taken_down
from harness.backups import Target, back_up, backing_up

MEMBER, STRANGER, GROUP = 61001, 61002, 61000


def as_user(user, *command):
    groups = f"--groups={GROUP}" if user == MEMBER else "--clear-groups"
    return run("setpriv", f"--reuid={user}", f"--regid={user}", groups, *command, check=False)


def is_readable(path):
    assert path.exists()
    return as_user(STRANGER, "head", "-c1", path).returncode == 0


@contextmanager
def open_to_all(directory):
    mode = directory.stat().st_mode
    directory.chmod(0o777)
    try:
        yield
    finally:
        directory.chmod(mode)


@pytest.fixture(scope="module")
def top():
    """A directory that other users can reach, with the program."""
    with tempfile.TemporaryDirectory(prefix="litefs-py-copies-") as directory:
        os.chmod(directory, 0o755)
        shutil.copy(PROGRAM, f"{directory}/litefs-py")
        yield Path(directory)


@pytest.fixture(scope="module")
def node(top):
    """A node with a backup, and with the mount's default permissions. Its socket belongs to GROUP."""
    with taken_down([Machine(top, "n1", PROGRAM)]) as (machine,):
        api = [f"listen: 127.0.0.1:{machine.api_port}", f"socket: {machine.socket}"]
        machine.init(api=[*api, f'socket_group: "{GROUP}"']).start()
        for path, mode in ((machine.config.parent, 0o755), (machine.config, 0o644)):
            path.chmod(mode)
        with backing_up([machine], Target.in_directory(top / "backup")):
            for name, mode in (("shop", 0o755), ("diary", 0o700), ("diary/2026", 0o755)):
                (machine.mount / name).mkdir(mode)
                (machine.mount / name / "text").write_text(name)
            (machine.mount / "shop/large").write_bytes(os.urandom(200_000))
            machine.sql("shop/app.db", "CREATE TABLE t AS SELECT randomblob(5000000) AS x")
            back_up(machine)
            yield machine


@pytest.fixture
def copies(top):
    directory = Path(tempfile.mkdtemp(dir=top))
    directory.chmod(0o777)
    return directory


def test_the_copies_of_a_private_mount_are_private(node, top, copies):
    assert not is_readable(node.mount / "shop/text")
    for path in ("shop", "shop/text", "shop/app.db"):
        node.ask_cli("restore", path, copies / Path(path).name)
    node.cli("restore", "shop", copies / "foreign", "--from", f"file://{top}/backup/", check=True)
    for name in ("shop/text", "text", "app.db", "foreign/text"):
        assert not is_readable(copies / name), name
    assert stat.S_IMODE((copies / "shop/text").stat().st_mode) == 0o644


def test_a_copy_from_an_open_mount_is_as_readable_as_its_original(node, copies):
    with open_to_all(node.mount):
        for path, is_open in (("shop", True), ("diary/2026", False)):
            name = Path(path).name
            node.ask_cli("restore", path, copies / name)
            node.ask_cli("restore", path, "--as", f"{name}-before")
            for directory in (node.mount / path, copies / name, node.mount / f"{name}-before"):
                assert is_readable(directory / "text") == is_open, directory


def test_the_group_of_the_socket_restores_from_files_that_it_cannot_read(node, top, copies):
    def ask(user, *words):
        return as_user(
            user, "env", f"TMPDIR={copies}", top / "litefs-py", *words, "--config", node.config
        )

    assert as_user(MEMBER, "ls", top / "backup/.catalog").returncode != 0
    for words in (["backup", "list"], ["backup", "drill"], ["restore", "shop", copies / "shop"]):
        assert ask(STRANGER, *words).returncode != 0
        done = ask(MEMBER, *words)
        assert done.returncode == 0, done.stderr
    assert (copies / "shop/large").read_bytes() == (node.mount / "shop/large").read_bytes()
    assert run("sqlite3", copies / "shop/app.db", "SELECT length(x) FROM t").stdout == "5000000\n"
    assert not is_readable(copies / "shop/text")
    # A restore into the cluster writes with the user's own permissions.
    with open_to_all(node.mount), open_to_all(node.mount / "shop"):
        done = ask(MEMBER, "restore", "shop/app.db", "--as", "shop/before.db")
    assert done.returncode == 0, done.stderr
    assert node.sql("shop/before.db", "SELECT length(x) FROM t") == [[5000000]]


def test_a_restore_in_place_keeps_the_owner_and_the_group_or_changes_nothing(node, top, copies):
    team = node.mount / "team"
    team.mkdir()
    team.chmod(0o777)
    for name, owner in (("own", MEMBER), ("other", STRANGER)):
        (team / name).write_text("before")
        os.chown(team / name, owner, GROUP)
        (team / name).chmod(0o660)
    back_up(node)
    moment = datetime.now(UTC).isoformat()

    def restore(name):
        (team / name).write_text("after")
        words = ["restore", f"team/{name}", "--in-place", "--at", moment, "--config", node.config]
        with open_to_all(node.mount):
            done = as_user(MEMBER, "env", f"TMPDIR={copies}", top / "litefs-py", *words)
        found = (team / name).stat()
        return done, ((team / name).read_text(), found.st_uid, found.st_gid)

    done, found = restore("own")
    assert found == ("before", MEMBER, GROUP), done.stderr
    done, found = restore("other")
    assert found == ("after", STRANGER, GROUP)
    assert done.returncode != 0 and "only root can give" in done.stderr


def test_the_node_shows_only_the_backup_in_its_own_targets(node, top):
    def code(target, name):
        return node.by_socket(f"/backup/directory?target={target}&name={name}")

    own = f"file://{top}/backup"
    assert code(own, ".catalog")[1]
    assert code(own, ".catalog/../..") == code(own, "") == (200, [])
    assert code(f"file://{top}", "backup/.catalog")[0] == 412
    for route in ("directory?", "file?offset=0&bytes=9&"):
        assert node.ask(f"/backup/{route}target={own}&name=.catalog/head")[0] == 403
