"""Nothing is written beneath the mount point. test_ordinary_user.py has the node without root."""

import pytest

from harness import PROGRAM
from harness.exit_codes import CONFIG
from harness.machine import Machine, taken_down
from harness.mount_points import check_cover, check_stray_files, doctor


@pytest.fixture
def node(tmp_path):
    with taken_down([Machine(tmp_path, "n1", PROGRAM)]) as (node,):
        yield node


def test_the_mount_point_is_protected_in_a_container(node):
    check_cover(node.init(mount=["immutable: auto"]))


def test_stray_files_are_set_aside(node):
    check_stray_files(node.init(mount=["immutable: auto"]))


def test_doctor_warns_of_an_unprotected_directory_beneath_the_mount(node):
    assert doctor(node.init().start())["mount point"]["state"] == "warning"


def test_a_wrongly_configured_directory_is_left_alone(node):
    node.init().start().stop()
    photos = node.directory / "photos"
    photos.mkdir()
    (photos / "a.jpg").write_text("precious")
    node.config.write_text(node.config.read_text().replace(str(node.mount), str(photos)))
    for _ in range(2):
        assert node.start(ready=False).ends() == CONFIG
    assert doctor(node)["mount point"]["state"] == "wrong"
    assert (photos / "a.jpg").read_text() == "precious"
