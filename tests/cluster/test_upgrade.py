"""This version reads what an earlier version left on disk. tests/record/data_folder.py made the fixture."""

import json
import shutil
import subprocess

import pytest
import yaml

from harness import PROGRAM, ROOT, DevCluster, run

DIRECTORIES = sorted((ROOT / "tests" / "fixtures").glob("data-folder-v*"))
SETTINGS = {"journal: wal": "journal: any", "log_purge_bytes: 64MiB": "log_purge_bytes: 1MiB"}
QUESTIONS = [
    "SELECT id, word FROM t ORDER BY id",
    "SELECT count(*), count(DISTINCT x), sum(length(x)), hex(substr(min(x), 1, 8)) FROM filler",
    "PRAGMA journal_mode",
    "PRAGMA integrity_check",
]


@pytest.mark.parametrize("directory", DIRECTORIES, ids=lambda directory: directory.name)
def test_a_data_directory_of_an_earlier_version_is_read(directory, tmp_path):
    """Every row is present in both journal modes, and new writes persist."""
    cluster = DevCluster(tmp_path / "dev", nodes=1, settings=SETTINGS)
    try:
        # Configuration and certificates are made anew: those of the fixture would expire.
        cluster.set_up()
        data = cluster.directory / "n1" / "data"
        shutil.rmtree(data, ignore_errors=True)
        # tarfile's filter is not in every Python 3.11.
        command = ["tar", "--no-same-owner", "-xf", directory / "data.tar.xz", "-C", data.parent]
        subprocess.run(command, check=True)
        (node,) = cluster.start().nodes
        expected = json.loads((directory / "expected.json").read_text())
        assert sorted(node.databases()) == sorted(expected)
        for name, answers in expected.items():
            assert [node.sql(name, question) for question in QUESTIONS] == answers
            node.sql(name, "INSERT INTO t VALUES (1000, 'new')", "DELETE FROM filler")
        assert not list((data / "aside").iterdir())
        cluster.kill(node)
        cluster.restart(node)
        for name, (rows, *_) in expected.items():
            assert node.sql(name, QUESTIONS[0]) == [*rows, [1000, "new"]]
            assert node.sql(name, "PRAGMA integrity_check") == [["ok"]]
        assert cluster.stop() == 0
        assert not cluster.leftovers()
    finally:
        cluster.clear()


CONFIGS = sorted((ROOT / "tests" / "fixtures").glob("config-v*/*.yml"))


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_configuration_of_an_earlier_version_is_read(path):
    """The file is accepted unchanged, and each setting keeps its meaning."""
    run(PROGRAM, "config", "check", path)
    shown = yaml.safe_load(run(PROGRAM, "config", "show", path).stdout)
    wrote = yaml.safe_load(path.read_text())
    assert wrote

    def kept(before, now, where):
        if isinstance(before, dict):
            for key, value in before.items():
                kept(value, now[key], f"{where}.{key}")
        else:
            assert now == before, where

    kept(wrote, shown, "")


def test_a_restart_after_the_program_was_replaced_runs_the_new_one(make_cluster, tmp_path):
    program, new = tmp_path / "litefs-py", tmp_path / "new"
    shutil.copy(PROGRAM, program)
    cluster = make_cluster(nodes=1, program=program)
    shutil.copy(PROGRAM, new)
    new.replace(program)
    (node,) = cluster.nodes
    cluster.restart(node)
    assert program.samefile(f"/proc/{node.pid}/exe")
