"""A node that cannot start exits soon, with one clear line of output and the right exit code."""

import fcntl
import json
import os
import pty
import re
import select
import socket
import sqlite3
import subprocess
import sys
import termios
from contextlib import contextmanager

import pytest

from harness import PROGRAM, DevCluster, die_with_parent, end_process, run, spawn, wait_for
from harness.exit_codes import CONFIG, TRY_AGAIN, UNAVAILABLE
from harness.processes import mounts_below, unmount_below


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The directory of a cluster that is set up but not running."""
    cluster = DevCluster(tmp_path_factory.mktemp("bad") / "dev", program=PROGRAM)
    cluster.set_up()
    try:
        yield cluster
        assert not cluster.leftovers()
    finally:
        cluster.clear()


@pytest.fixture
def config(made, tmp_path):
    """The text of a valid configuration, with its own data directory and mount point."""
    directory = made.directory / "n1"
    text = (directory / "config.yml").read_text()
    return text.replace(f"{directory}/data", f"{tmp_path}/data").replace(
        f"{directory}/mount", f"{tmp_path}/mount"
    )


def start(path, text=None):
    if text is not None:
        path.write_text(text)
    return run(PROGRAM, "node", "--config", path, check=False, deadline=20)


def said(done, *words):
    """Asserts that the output is one line with these words."""
    lines = [line for line in done.stderr.splitlines() if line.startswith("litefs-py:")]
    assert len(lines) == 1, f"not one clear line: {done.stderr}"
    for word in words:
        assert word in lines[0], f"{word!r} is not in {lines[0]!r}"
    assert "panicked" not in done.stderr


def test_an_unknown_key_is_reported(config, tmp_path):
    done = start(tmp_path / "config.yml", config + "\nmontage: /x\n")
    assert done.returncode == CONFIG
    said(done, "montage", str(tmp_path / "config.yml"))


def test_a_wrong_type_is_reported(config, tmp_path):
    done = start(tmp_path / "config.yml", config.replace("heartbeat: 50ms", "heartbeat: 50"))
    assert done.returncode == CONFIG
    said(done, "50")


def test_conflicting_settings_are_reported(config, tmp_path):
    done = start(tmp_path / "config.yml", config.replace("heartbeat: 50ms", "heartbeat: 140ms"))
    assert done.returncode == CONFIG
    said(done, "raft.election_timeout_min")


def test_invalid_yaml_is_reported(tmp_path):
    done = start(tmp_path / "config.yml", "\x00{{{{")
    assert done.returncode == CONFIG
    said(done)


def test_a_missing_configuration_is_reported(tmp_path):
    done = start(tmp_path / "nowhere.yml")
    assert done.returncode == CONFIG
    said(done, "nowhere.yml")


@pytest.mark.parametrize("section", ["mesh", "api"])
def test_a_port_in_use_is_reported(config, tmp_path, section):
    port = int(
        config.split(f"\n{section}:\n  listen: ")[1].split("\n")[0].strip("\"'").rpartition(":")[2]
    )
    with socket.create_server(("127.0.0.1", port)):
        done = start(tmp_path / "config.yml", config)
    assert done.returncode == UNAVAILABLE
    said(done, str(port), "in use")


def test_a_missing_fuse_device_is_reported(config, tmp_path):
    """The node runs in its own mount namespace, in which /dev is empty."""
    (tmp_path / "config.yml").write_text(config)
    script = 'mount -t tmpfs none /dev && exec "$@"'
    done = run(
        "unshare", "-m", "sh", "-c", script, "sh", PROGRAM, "node", "--config",
        tmp_path / "config.yml", check=False,
    )  # fmt: skip
    assert done.returncode == UNAVAILABLE
    said(done, "/dev/fuse", "modprobe")


def test_a_mount_point_that_is_not_empty_is_reported(config, tmp_path):
    (tmp_path / "mount").mkdir()
    (tmp_path / "mount" / "precious.db").write_text("x")
    done = start(tmp_path / "config.yml", config)
    assert done.returncode == CONFIG
    said(done, "precious.db", "not empty")


@contextmanager
def on_a_terminal(*command):
    """Runs a program on a controlling terminal. Yields functions to wait for a condition and to close the terminal."""
    main, terminal = pty.openpty()

    def own():
        os.setsid()
        fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
        die_with_parent()

    process = subprocess.Popen(
        command, stdin=terminal, stdout=terminal, stderr=terminal, preexec_fn=own
    )
    os.close(terminal)
    said = b""

    def wait(condition, what):
        """Output that nobody reads would block the program."""

        def look():
            nonlocal said
            while select.select([main], [], [], 0)[0]:
                said += os.read(main, 65536)
            assert process.poll() is None, said.decode()
            return condition()

        wait_for(look, 60, what)

    def close():
        os.close(main)
        return end_process(process, 60)

    try:
        yield wait, close
    finally:
        process.kill()
        end_process(process)


def test_a_node_clears_empty_leftovers_and_stops_when_its_terminal_closes(config, tmp_path):
    """Empty files under the mount point are removed at the start. The node stops cleanly when its terminal is
    closed."""
    (tmp_path / "config.yml").write_text(config)
    mount = tmp_path / "mount"
    mount.mkdir()
    (mount / "opened.db").touch()
    sqlite3.connect(mount / "wal.db").execute("PRAGMA journal_mode=wal").connection.close()
    assert (mount / "wal.db").stat().st_size
    with on_a_terminal(PROGRAM, "node", "--config", tmp_path / "config.yml") as (wait, close):
        try:
            wait(lambda: mounts_below(tmp_path), "its mount")
            assert close() == 0
            assert not mounts_below(tmp_path) and not list(mount.iterdir())
        finally:
            subprocess.run(["umount", "-l", mount], check=False, stderr=subprocess.DEVNULL)


def test_a_database_open_under_the_mount_point_prevents_the_start(config, tmp_path):
    """The error names the program, and exit code 75 asks for a retry. What the program writes there would be lost."""
    mount = tmp_path / "mount"
    mount.mkdir()
    holder = (
        "import sqlite3, sys; c = sqlite3.connect(sys.argv[1], isolation_level=None);"
        "c.execute('PRAGMA journal_mode=wal'); c.execute('SELECT * FROM sqlite_schema');"
        "print(flush=True); sys.stdin.read()"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", holder, mount / "busy.db"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, preexec_fn=die_with_parent,
    )  # fmt: skip
    try:
        process.stdout.readline()
        done = start(tmp_path / "config.yml", config)
        assert done.returncode == TRY_AGAIN
        said(done, "busy.db", "end that program")
    finally:
        process.kill()
        end_process(process)
        subprocess.run(["umount", "-l", mount], check=False, stderr=subprocess.DEVNULL)


def test_closing_the_terminal_of_dev_leaves_nothing_running(made):
    logs = list(made.directory.glob("n*/log"))
    before = [log.stat().st_size for log in logs]
    with on_a_terminal(PROGRAM, "dev", "--dir", made.directory) as (wait, close):
        wait((made.directory / "ready.json").exists, "all nodes")
        assert close() == 0
    assert not made.leftovers()
    for log, size in zip(logs, before, strict=True):
        assert " stopping" in log.read_text()[size:], "not in order"


def test_a_configuration_in_a_windows_encoding_is_read(config, tmp_path):
    """The file may be in UTF-16 or have a byte-order mark. Any other encoding is reported with the line number."""
    path = tmp_path / "config.yml"
    for encoding in ("utf-16", "utf-8-sig"):
        path.write_bytes(config.replace("\n", "\r\n").encode(encoding))
        assert run(PROGRAM, "config", "check", path).stdout == f"{path}: fine\n"
    path.write_bytes(b"# B\xfcro\n" + config.encode())
    done = start(path)
    assert done.returncode == CONFIG
    said(done, str(path), "line 1 is not in UTF-8", "save the file as UTF-8")


def test_doctor_reports_a_missing_setup_and_a_full_disk(config, tmp_path):
    def found(path, name):
        checks = json.loads(run(PROGRAM, "doctor", "--json", "--config", path, check=False).stdout)
        return next(check for check in checks if check["name"] == name)

    assert "not there yet" in found(tmp_path / "none.yml", "configuration")["found"]
    (tmp_path / "config.yml").write_text(config)
    data = tmp_path / "data"
    data.mkdir()
    speed = found(tmp_path / "config.yml", "disk speed")["found"]
    sync_ms, commits = map(
        float, re.search(r"([\d.]+) ms.* (\d+) commits a second", speed).groups()
    )
    assert commits == pytest.approx(1000 / (sync_ms + 1), abs=6), speed
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", data], check=True)
    try:
        with open(data / "filler", "wb", buffering=0) as file, pytest.raises(OSError):
            while True:
                file.write(bytes(1 << 16))
        check = found(tmp_path / "config.yml", "disk space")
        assert check["state"] == "wrong" and "the disk is full" in check["found"], check
    finally:
        subprocess.run(["umount", "-l", data], check=True)


def test_a_mount_point_that_is_a_file_is_reported(config, tmp_path):
    (tmp_path / "mount").write_text("x")
    done = start(tmp_path / "config.yml", config)
    assert done.returncode == CONFIG
    said(done, str(tmp_path / "mount"))


def test_a_missing_certificate_is_reported(config, tmp_path):
    done = start(tmp_path / "config.yml", config.replace("tls/node.crt", "tls/gone.crt"))
    assert done.returncode == CONFIG
    said(done, "gone.crt")


def test_a_second_node_cannot_use_the_same_data_directory(config, tmp_path):
    """The first node keeps running."""
    path = tmp_path / "config.yml"
    path.write_text(config)
    first = spawn(PROGRAM, "node", "--config", path, log=tmp_path / "log")
    try:
        wait_for(lambda: (tmp_path / "data" / "boot").exists(), what="the first node's start")
        done = start(path)
        assert done.returncode == TRY_AGAIN
        said(done, str(tmp_path / "data"), "in use")
        assert first.poll() is None, (tmp_path / "log").read_text()
    finally:
        first.terminate()
        try:
            first.wait(30)
        finally:
            first.kill()
            unmount_below(tmp_path)
    assert first.returncode == 0, (tmp_path / "log").read_text()


def test_the_data_directory_of_another_node_is_set_aside(config, tmp_path):
    """caught-up, nothing-discarded: the foreign directory is not overwritten."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "identity").write_text('{"format": 1, "cluster": "other", "node": 7}')
    (tmp_path / "data" / "dbs").mkdir()
    (tmp_path / "data" / "dbs" / "marker").write_text("precious")
    path = tmp_path / "config.yml"
    path.write_text(config)
    node = spawn(PROGRAM, "node", "--config", path, log=tmp_path / "log")
    try:
        wait_for(
            lambda: (tmp_path / "data" / "boot").exists() or node.poll() is not None, what="a start"
        )
        kept = list((tmp_path / "data").rglob("marker"))
        assert [p.read_text() for p in kept] == ["precious"]
        assert "aside" in (tmp_path / "log").read_text() or node.poll() is not None
    finally:
        node.terminate()
        try:
            node.wait(30)
        finally:
            node.kill()
            unmount_below(tmp_path)


def test_dev_cannot_run_twice_in_one_directory(made):
    """The second one is refused, and does not harm the first."""
    made.spawn()
    try:
        wait_for((made.directory / "ready.json").exists, 60, "the first")
        done = run(PROGRAM, "dev", "--dir", made.directory, check=False)
        assert done.returncode == 75
        said(done, str(made.directory))
        assert made.dev.poll() is None
    finally:
        made.stop()
