"""authenticated-access: LiteFS's mount and port admit only the users that `mount.owner`, `group` and `mode` name."""

import os
import shutil
import stat
import tempfile
from pathlib import Path

import pytest

from harness import LONG, PROGRAM, run, wait_for
from harness.exit_codes import CONFIG
from harness.litefs import litefs_pid
from harness.machine import Machine, taken_down
from harness.processes import free_port

# fusermount3 needs a user with a name, so the owner is nobody.
OWNER, MEMBER, STRANGER, GROUP = 65534, 61002, 61003, 61000


def setpriv(user):
    groups = f"--groups={GROUP}" if user == MEMBER else "--clear-groups"
    return ["setpriv", f"--reuid={user}", f"--regid={user}", groups]


def as_user(user, *command):
    return run(*setpriv(user), *command, check=False)


@pytest.fixture
def node():
    """A machine in a directory that other users can reach."""
    with tempfile.TemporaryDirectory(prefix="litefs-py-access-") as directory:
        os.chmod(directory, 0o755)
        with taken_down([Machine(directory, "n1", PROGRAM)]) as (machine,):
            machine.litefs_port = free_port()
            yield machine


def set_up(node, litefs, *mount):
    own = [f"binary: {litefs}", f"port: {node.litefs_port}", f"data_dir: {node.directory}/litefs"]
    node.init(mount=["immutable: off", *mount], litefs=own)
    node.config.write_text(node.config.read_text() + "engine: litefs\n")
    return node


def abilities(node, user):
    """What a user can do with app.db."""
    database, port = node.db("app.db"), f"http://127.0.0.1:{node.litefs_port}"
    curl = ["curl", "--silent", "--fail", "--output", "/dev/null"]
    commands = {
        "list": ["ls", node.mount],
        "read": ["sqlite3", database, "SELECT x FROM t"],
        "write": ["sqlite3", database, "INSERT INTO t VALUES (2)"],
        "create": ["sqlite3", node.db(f"{user}.db"), "CREATE TABLE t(x)"],
        "remove": ["rm", "-f", node.db("other.db")],
        "port": [*curl, f"{port}/export?name=app.db"],
        "name": ["sh", "-c", f"curl --silent {node.api}/databases | grep app.db"],
        "disk": ["test", "-r", node.directory / "litefs/dbs/app.db/database"],
    }
    node.sql("other.db", "CREATE TABLE IF NOT EXISTS t(x)")
    return {name for name, command in commands.items() if not as_user(user, *command).returncode}


EVERYTHING = {"list", "read", "write", "create", "remove", "port", "name"}
SHARED = (f'owner: "{OWNER}"', f'group: "{GROUP}"')


@pytest.mark.parametrize(
    "settings, expected",
    [
        ((), {STRANGER: set()}),
        (SHARED, {OWNER: EVERYTHING, MEMBER: EVERYTHING, STRANGER: set()}),
        ((*SHARED, 'mode: "0640"'), {OWNER: EVERYTHING, MEMBER: {"list", "read", "name"}}),
    ],
    ids=["default", "shared", "readable"],
)
def test_the_settings_of_the_mount_hold(node, litefs, settings, expected):
    """With LiteFS, the mount's owner, group and mode decide what each local user can do."""
    set_up(node, litefs, *settings).start()
    node.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    wait_for(lambda: "app.db" in node.databases(), LONG, "the API to list the database")
    assert {user: abilities(node, user) for user in expected} == expected
    if settings == SHARED:
        for path, mode in ((node.mount, 0o770), (node.mount / "app.db", 0o660)):
            found = path.stat()
            assert (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == (mode, OWNER, GROUP)


def test_a_litefs_without_the_patch_is_not_run(node):
    original = node.directory / "original"
    original.write_text(
        f"#!/bin/sh\necho $1 >> {node.directory}/asked\necho LiteFS v0.5.14, commit=\n"
    )
    original.chmod(0o755)
    set_up(node, original).start(ready=False)
    node.wait_for_log("lacks the patch that keeps other users out")
    assert set((node.directory / "asked").read_text().split()) == {"version"}


def test_a_node_without_root_keeps_others_out_too(node, litefs):
    """It has a mount namespace of its own, in which it may use /dev/fuse and share its mount."""
    node.program, litefs = (shutil.copy(it, node.directory.parent) for it in (PROGRAM, litefs))
    os.rename(litefs, litefs := f"{litefs}-program")
    set_up(node, litefs, f'group: "{GROUP}"')
    (node.directory / "dev").mkdir()
    run("chown", "-R", f"{OWNER}:{OWNER}", node.directory)
    script = (
        f"cd {node.directory}; mount -t tmpfs none dev; mknod -m 666 dev/fuse c 10 229;"
        "echo user_allow_other > dev/conf; chmod 644 dev/conf;"
        'mount --bind dev/fuse /dev/fuse; mount --bind dev/conf /etc/fuse.conf; exec "$@"'
    )
    inside = ["unshare", "--mount", "sh", "-ec", script, "sh", *setpriv(OWNER)]
    assert node.start(ready=False, inside=inside).ends(LONG) == CONFIG
    assert "do not let this node's user write" in node.log()

    node.configure(api=[], mount=[f'owner: "{OWNER}"']).start(inside=inside)
    enter = ["nsenter", "--mount", "--target", str(node.pid)]
    for user, is_admitted in ((OWNER, True), (MEMBER, True), (STRANGER, False)):
        write = [
            "sqlite3",
            node.db("app.db"),
            "CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES (1)",
        ]
        ask = ["curl", "--silent", "--fail", f"http://127.0.0.1:{node.litefs_port}/info"]
        for command in (write, ask):
            done = run(*enter, *setpriv(user), *command, check=False)
            assert (done.returncode == 0) == is_admitted, (user, done)
    assert Path(f"/proc/{litefs_pid(node.data)}").stat().st_uid == OWNER
