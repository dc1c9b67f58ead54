"""The program lays `config.override.yml` over `config.yml`. The NixOS module links its `settings` there."""

import json
import subprocess

import pytest

from harness import PROGRAM

OWN = """\
cluster: app
node: {id: 1, name: n1}
members: [{id: 1, name: n1, address: "n1:4321"}]
mount: {path: /data, mode: "0640", group: root}
backup: {exclude: [one.db, two.db]}
"""


@pytest.fixture
def overrides(tmp_path):
    (tmp_path / "config.yml").write_text(OWN)
    return tmp_path / "config.override.yml"


def show(overrides):
    command = [PROGRAM, "config", "show", overrides.with_name("config.yml")]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def test_the_overrides_apply_only_while_they_are_there(overrides):
    before = show(overrides).stdout
    settings = {"mount": {"group": "myapp"}, "backup": {"exclude": ["three.db"]}}
    overrides.write_text(json.dumps(settings))
    changed = set(show(overrides).stdout.split()) ^ set(before.split())
    assert changed == {"myapp", "one.db", "two.db", "three.db"}
    overrides.unlink()
    assert show(overrides).stdout == before
    assert overrides.with_name("config.yml").read_text() == OWN


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("mount: {gruop: a}", 'did you mean "group"'),
        ("data_dir: here", "data_dir"),
        ("a: [", "line"),
    ],
)
def test_a_wrong_override_is_refused_with_the_name_of_its_file(overrides, text, said):
    overrides.write_text(text)
    done = show(overrides)
    assert done.returncode == 78 and str(overrides) in done.stderr and said in done.stderr


def test_a_link_to_missing_overrides_is_refused(overrides):
    overrides.symlink_to("collected")
    done = show(overrides)
    assert done.returncode == 78 and str(overrides) in done.stderr
