"""No application finds a writable directory in place of LiteFS's mount."""

import os

import pytest

from harness import LONG, PROGRAM, wait_for
from harness.machine import Machine, taken_down
from harness.mount_points import check_cover, check_stray_files
from harness.processes import free_port, mounts_below
from harness.systemd import Systemd


@pytest.fixture
def node(tmp_path):
    with taken_down([Machine(tmp_path, "n1", PROGRAM)]) as (node,):
        yield node


def set_up(node, litefs, immutable="auto"):
    node.init(
        mount=[f"immutable: {immutable}"], litefs=[f"binary: {litefs}", f"port: {free_port()}"]
    )
    node.config.write_text(node.config.read_text() + "engine: litefs\n")
    return node


def test_the_mount_point_is_protected_in_a_container(node, litefs):
    check_cover(set_up(node, litefs))


def test_stray_files_are_set_aside(node, litefs):
    check_stray_files(set_up(node, litefs))


def test_systemd_hears_ready_only_when_the_mount_is_there(node, litefs, tmp_path):
    late, systemd = tmp_path / "litefs", Systemd(tmp_path / "notify")
    set_up(node, late, "off").spawn(PROGRAM, env=os.environ | {"NOTIFY_SOCKET": systemd.path})
    wait_for(systemd.status, LONG, "a status")
    assert "READY=1" not in systemd.read()
    late.symlink_to(litefs)
    wait_for(lambda: "READY=1" in systemd.read(), 2 * LONG, "READY")
    assert mounts_below(node.directory) == [str(node.mount)]
