"""The examples of `--help`, and the ways in which all commands take paths, `--config` and `--dir`."""

import json
import os
import re
import sys
import textwrap
import time

import pytest

from harness import PROGRAM, ROOT, end_process, run, spawn, wait_for
from harness.processes import free_port

sys.path.append(str(ROOT / "tests" / "released"))
from offer import commands  # noqa: E402

USAGE = 64
# The examples build on each other in this order. The others follow.
ORDER = [
    *("app add", "app list", "app logs", "app test", "app move", "app stop", "app start"),
    *("app exec", "app restart", "app update", "app", "backup", "app clone", "app remove"),
    *("restore", "export", "import"),
]
# These run until they are interrupted.
ENDLESS = re.compile(r"--watch|--follow")
# vm-tests/applications runs these forms, which need systemd. Here they get as far as the refusal.
OF_REAL_MACHINES = re.compile(r"--compose|--unit")


def examples_of(command):
    text = run(PROGRAM, *command.split(), "--help").stdout.partition("\nExamples:\n")[2]
    lines = textwrap.dedent(text).replace("\\\n", "").splitlines()
    return [line for line in lines if not line.startswith("#")]


@pytest.fixture
def examples():
    names = [re.fullmatch(r"litefs-py ((?:[a-z][a-z-]* ?)+)", key) for key in commands(PROGRAM)]
    found = {name[1]: examples_of(name[1]) for name in names if name}
    return {command: lines for command, lines in found.items() if lines}


def test_each_example_of_the_help_runs(examples, tmp_path):
    demo, log = tmp_path / "demo", tmp_path / "log"
    mount = demo / "n1/mount"
    for directory in ("bin", "backup"):
        (tmp_path / directory).mkdir()
    (tmp_path / "bin/litefs-py").symlink_to(PROGRAM.resolve())
    environment = {
        **os.environ,
        "PATH": f"{tmp_path}/bin:{os.environ['PATH']}",
        "LITEFS_PY_CONFIG": str(demo / "n1/config.yml"),
    }
    here = {"cwd": tmp_path, "env": environment}
    meant = {
        "/litefs/": f"{mount}/",
        "/mnt/backup": f"{tmp_path}/backup",
        "8000": str(free_port()),
        "8001": str(free_port()),
        "8002": str(free_port()),
    }

    def type_in(line):
        line = re.sub("|".join(meant), lambda found: meant[found[0]], line)
        if ENDLESS.search(line):
            log.write_text("")
            process = spawn("sh", "-c", f"exec {line}", log=log, **here)
            wait_for(log.read_text, 20, line)
            assert process.poll() is None, f"{line}: {log.read_text()}"
            process.terminate()
            end_process(process)
        elif OF_REAL_MACHINES.search(line):
            done = run("sh", "-c", line, check=False, **here)
            assert (done.returncode, "needs real machines" in done.stderr) == (USAGE, True), line
        else:
            run("sh", "-c", f"echo yes | {line}", deadline=60, **here)

    start, *of_dev = examples.pop("dev")
    dev = spawn("sh", "-c", f"exec {start}", log=tmp_path / "dev.log", **here)
    try:
        wait_for((demo / "ready.json").exists, 60, "the cluster")
        type_in("mkdir /litefs/shop && echo logo >/litefs/shop/logo.png")
        type_in("sqlite3 -cmd '.timeout 20000' /litefs/shop/app.db 'create table t(x)'")
        for command in [*ORDER, *(command for command in examples if command not in ORDER)]:
            for line in examples[command]:
                type_in(line)
                if line == "litefs-py backup now":
                    meant["'5 minutes ago'"] = f"@{time.time():.3f}"
                    type_in("rm /litefs/shop/logo.png")
        assert run("cat", mount / "shop/logo.png").stdout == "logo\n"
        run(
            "ls",
            mount / "new.db",
            mount / "old-shop/app.db",
            tmp_path / "restored.db",
            tmp_path / "web",
        )
        for line in of_dev:
            type_in(line)
    finally:
        dev.terminate()
        assert end_process(dev, 60) == 0


def test_a_database_is_named_by_any_path_that_leads_to_it(cluster, tmp_path):
    cluster.create("paths.db", "CREATE TABLE t(x)")
    relative = f"{cluster.directory.name}/n2/mount/paths.db"
    for path in ("paths.db", "./paths.db", cluster.directory / "n3/mount/paths.db", relative):
        export = ["export", path, tmp_path / "copy.db", "--force", "--json"]
        done = run(PROGRAM, *export, "--dir", cluster.directory.name, cwd=cluster.directory.parent)
        assert json.loads(done.stdout)["database"] == "paths.db"


def test_commands_that_read_the_configuration_take_config_and_dir(cluster):
    config = cluster.directory / "n2/config.yml"
    for how in ([config], ["--config", config], ["--dir", cluster.directory, "--node", "n2"]):
        assert cluster.command("config", "check", *how).stdout == f"{config}: fine\n"
        assert f"{cluster.directory}/n2/data" in cluster.command("config", "show", *how).stdout


def test_doctor_does_not_warn_of_what_dev_has_chosen(cluster):
    done = cluster.command("doctor", "--json", "--dir", cluster.directory, check=False)
    [check] = [one for one in json.loads(done.stdout) if one["name"] == "mount point"]
    assert check["state"] == "fine"


def test_init_takes_relative_paths(tmp_path):
    node = ["--cluster", "app", "--name", "n1", "--address", "127.0.0.1:4321"]
    paths = ["--config", "config.yml", "--data-dir", "data", "--mount", "./mount"]
    run(PROGRAM, "init", *node, *paths, cwd=tmp_path)
    shown = run(PROGRAM, "config", "show", tmp_path / "config.yml", cwd="/").stdout
    for path in ("data", "mount", "tls/node.crt"):
        assert f" {tmp_path / path}\n" in shown
