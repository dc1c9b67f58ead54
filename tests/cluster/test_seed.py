"""`litefs-py seed`, with the files of docs/install/appliance.md. vm-tests/applications/seed.py gives a seed to machines."""

import base64
import json

import pytest
import yaml

from harness import PROGRAM, run
from harness.manual import blocks

CLUSTER, COMPOSE, COMMAND, *FRAGMENTS = (
    block.text for block in blocks("docs/install/appliance.md")
)


@pytest.fixture
def home(tmp_path):
    (tmp_path / "gitea").mkdir()
    (tmp_path / "gitea/compose.yaml").write_text(COMPOSE)
    (tmp_path / "cluster.yml").write_text(CLUSTER)
    return tmp_path


def make_seed(home, **options):
    return run(PROGRAM, *COMMAND.split()[1:], cwd=home, **options)


def read_seed(home):
    return json.loads((home / "seed/litefs-py.seed").read_text())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_three_files_have_the_same_seed_and_are_private(home, encoding):
    (home / "cluster.yml").write_text(CLUSTER, encoding=encoding, newline="\r\n")
    assert make_seed(home).stderr == ""
    seed, user_data, image = (
        home / "seed" / name for name in ("litefs-py.seed", "user-data", "seed.iso")
    )
    assert [path.stat().st_mode & 0o077 for path in (seed, user_data, image)] == [0, 0, 0]
    assert user_data.read_text().startswith("#cloud-config\n")
    cloud_config = yaml.safe_load(user_data.read_text())
    assert cloud_config["ssh_authorized_keys"] == yaml.safe_load(CLUSTER)["ssh_keys"]
    (written,) = cloud_config["write_files"]
    assert (written["path"], written["permissions"]) == ("/etc/litefs-py/seed", "0600")
    assert base64.b64decode(written["content"]) == seed.read_bytes()
    # cloud-init finds the medium with the same program.
    found = run("/sbin/blkid", "--probe", "--output", "export", image).stdout.split()
    assert {"LABEL=CIDATA", "TYPE=iso9660"} <= set(found)
    assert user_data.read_bytes() in image.read_bytes()
    assert (
        b"NETWORK-CONFIG.;1" in image.read_bytes() and b"config: disabled\n" in image.read_bytes()
    )


def test_any_comment_of_a_key_reaches_cloud_init(home):
    """The first characters are what a wrongly decoded "Ü" becomes."""
    description = yaml.safe_load(CLUSTER)
    description["ssh_keys"][0] += ' \xc3\x9c "\\ \U0001f511'
    (home / "cluster.yml").write_text(yaml.safe_dump(description))
    make_seed(home)
    cloud_config = yaml.safe_load((home / "seed/user-data").read_text())
    assert cloud_config["ssh_authorized_keys"] == description["ssh_keys"]


def test_the_other_examples_of_the_page_are_valid(home):
    machines, backup = map(yaml.safe_load, FRAGMENTS)
    description = yaml.safe_load(CLUSTER)
    machines["machines"] += description["machines"][1:]
    (home / "cluster.yml").write_text(yaml.safe_dump(description | machines | backup))
    (home / "aws-credentials").write_text("aws_access_key_id=a\naws_secret_access_key=b\n")
    (home / "backup.key").write_text("k" * 32)
    make_seed(home)
    seed = read_seed(home)
    assert seed["machines"][0]["mac"] == machines["machines"][0]["mac"]
    assert sorted(seed["secrets"]) == ["backup-credentials", "backup-key"]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("lease: 1s", "between 2s and 10m"),
        ("health_interval: often", "often"),
        ("health: ftp://x", "--health"),
        ("data: /srv/gitea", "below the mount"),
    ],
)
def test_a_wrong_option_has_its_line_and_nothing_is_written(home, line, cause):
    (home / "cluster.yml").write_text(f"{CLUSTER}    {line}\n")
    done = make_seed(home, check=False)
    assert done.returncode == 78
    (message,) = done.stderr.splitlines()
    assert f"cluster.yml: line {len(CLUSTER.splitlines()) + 1}," in message
    assert cause in message
    assert not (home / "seed").exists()
