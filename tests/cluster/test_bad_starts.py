"""A node that cannot start says so in one clear line, with an exit code, soon."""

import fcntl
import json
import os
import pty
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
    """The folder of a cluster that does not run."""
    cluster = DevCluster(tmp_path_factory.mktemp("bad") / "dev", program=PROGRAM)
    cluster.set_up()
    try:
        yield cluster
        assert not cluster.leftovers()
    finally:
        cluster.clear()


@pytest.fixture
def config(made, tmp_path):
    """Text of a good configuration, with a data folder and a mount point of its own."""
    folder = made.folder / "n1"
    text = (folder / "config.yml").read_text()
    return text.replace(f"{folder}/data", f"{tmp_path}/data").replace(
        f"{folder}/mount", f"{tmp_path}/mount"
    )


def start(path, text=None):
    if text is not None:
        path.write_text(text)
    return run(PROGRAM, "node", "--config", path, check=False, deadline=20)


def said(done, *words):
    """One line, that has these words."""
    lines = [line for line in done.stderr.splitlines() if line.startswith("litefs-py:")]
    assert len(lines) == 1, f"not one clear line: {done.stderr}"
    for word in words:
        assert word in lines[0], f"{word!r} is not in {lines[0]!r}"
    assert "panicked" not in done.stderr


def test_an_unknown_key(config, tmp_path):
    done = start(tmp_path / "config.yml", config + "\nmontage: /x\n")
    assert done.returncode == CONFIG
    said(done, "montage", str(tmp_path / "config.yml"))


def test_a_wrong_type(config, tmp_path):
    done = start(tmp_path / "config.yml", config.replace("heartbeat: 50ms", "heartbeat: 50"))
    assert done.returncode == CONFIG
    said(done, "50")


def test_settings_that_do_not_fit_together(config, tmp_path):
    done = start(tmp_path / "config.yml", config.replace("heartbeat: 50ms", "heartbeat: 140ms"))
    assert done.returncode == CONFIG
    said(done, "raft.election_timeout_min")


def test_no_yaml_at_all(tmp_path):
    done = start(tmp_path / "config.yml", "\x00{{{{")
    assert done.returncode == CONFIG
    said(done)


def test_no_file(tmp_path):
    done = start(tmp_path / "nowhere.yml")
    assert done.returncode == CONFIG
    said(done, "nowhere.yml")


@pytest.mark.parametrize("section", ["mesh", "api"])
def test_a_port_in_use(config, tmp_path, section):
    port = int(
        config.split(f"\n{section}:\n  listen: ")[1].split("\n")[0].strip("\"'").rpartition(":")[2]
    )
    with socket.create_server(("127.0.0.1", port)):
        done = start(tmp_path / "config.yml", config)
    assert done.returncode == UNAVAILABLE
    said(done, str(port), "in use")


def test_no_fuse(config, tmp_path):
    """In a mount namespace of its own, whose /dev is empty."""
    (tmp_path / "config.yml").write_text(config)
    script = 'mount -t tmpfs none /dev && exec "$@"'
    done = run(
        "unshare", "-m", "sh", "-c", script, "sh", PROGRAM, "node", "--config",
        tmp_path / "config.yml", check=False,
    )  # fmt: skip
    assert done.returncode == UNAVAILABLE
    said(done, "/dev/fuse", "modprobe")


def test_a_mount_point_that_is_not_empty(config, tmp_path):
    (tmp_path / "mount").mkdir()
    (tmp_path / "mount" / "precious.db").write_text("x")
    done = start(tmp_path / "config.yml", config)
    assert done.returncode == CONFIG
    said(done, "precious.db", "not empty")


@contextmanager
def on_a_terminal(*command):
    """A program that a terminal belongs to; the function that it gives closes that terminal."""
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
        """What is not read would hold it up."""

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


def test_what_a_program_left_in_the_bare_folder_and_a_closed_terminal(config, tmp_path):
    """Files that hold nothing are taken away when it starts. It stops in order when its terminal is closed."""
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


def test_a_program_that_keeps_a_database_of_the_bare_folder_open(config, tmp_path):
    """It is named, and the start is tried again (75): what it writes there would be lost."""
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


def test_closing_the_terminal_of_dev_leaves_nothing(made):
    logs = list(made.folder.glob("n*/log"))
    before = [log.stat().st_size for log in logs]
    with on_a_terminal(PROGRAM, "dev", "--dir", made.folder) as (wait, close):
        wait((made.folder / "ready.json").exists, "all nodes")
        assert close() == 0
    assert not made.leftovers()
    for log, size in zip(logs, before, strict=True):
        assert " stopping" in log.read_text()[size:], "not in order"


def test_a_file_as_windows_saves_it(config, tmp_path):
    """In UTF-16, and with a byte-order mark; one in another encoding is told with its line."""
    path = tmp_path / "config.yml"
    for encoding in ("utf-16", "utf-8-sig"):
        path.write_bytes(config.replace("\n", "\r\n").encode(encoding))
        assert run(PROGRAM, "config", "check", path).stdout == f"{path}: fine\n"
    path.write_bytes(b"# B\xfcro\n" + config.encode())
    done = start(path)
    assert done.returncode == CONFIG
    said(done, str(path), "line 1 is not in UTF-8", "save the file as UTF-8")


def test_the_doctor_before_a_node_is_set_up_and_on_a_full_disk(config, tmp_path):
    def found(path, name):
        checks = json.loads(run(PROGRAM, "doctor", "--json", "--config", path, check=False).stdout)
        return next(check for check in checks if check["name"] == name)

    assert "not there yet" in found(tmp_path / "none.yml", "configuration")["found"]
    (tmp_path / "config.yml").write_text(config)
    data = tmp_path / "data"
    data.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", data], check=True)
    try:
        with open(data / "filler", "wb", buffering=0) as file, pytest.raises(OSError):
            while True:
                file.write(bytes(1 << 16))
        check = found(tmp_path / "config.yml", "disk space")
        assert check["state"] == "wrong" and "the disk is full" in check["found"], check
    finally:
        subprocess.run(["umount", "-l", data], check=True)


def test_a_mount_point_that_is_a_file(config, tmp_path):
    (tmp_path / "mount").write_text("x")
    done = start(tmp_path / "config.yml", config)
    assert done.returncode == CONFIG
    said(done, str(tmp_path / "mount"))


def test_a_missing_certificate(config, tmp_path):
    done = start(tmp_path / "config.yml", config.replace("tls/node.crt", "tls/gone.crt"))
    assert done.returncode == CONFIG
    said(done, "gone.crt")


def test_another_node_in_the_same_data_folder(config, tmp_path):
    """And the first goes on."""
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


def test_a_data_folder_of_another_node(config, tmp_path):
    """caught-up, nothing-discarded: a foreign folder is set aside, not overwritten."""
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


def test_dev_twice_in_one_folder(made):
    """The second is refused and does the first no harm."""
    made.spawn()
    try:
        wait_for((made.folder / "ready.json").exists, 60, "the first")
        done = run(PROGRAM, "dev", "--dir", made.folder, check=False)
        assert done.returncode == 75
        said(done, str(made.folder))
        assert made.dev.poll() is None
    finally:
        made.stop()
