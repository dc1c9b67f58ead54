"""A test inherits nothing from whoever starts it, and `make demo` notices a machine that cannot mount."""

import os
import signal
import socket
import subprocess
import sys

import pytest

from harness import ROOT, run

WITHOUT_DEVICES = (
    'mount -t tmpfs tmpfs /dev && touch /dev/null && ln -s /proc/self/fd /dev && exec "$@"'
)

SURROUNDINGS = """
import os, signal, socket, time

def test_surroundings():
    assert signal.getsignal(signal.SIGHUP) == signal.SIG_DFL
    assert os.umask(0) == 0o022
    assert (os.environ["LC_ALL"], time.tzname[0]) == ("C.UTF-8", "UTC")
    assert "https_proxy" not in os.environ
    assert os.readlink("/proc/self/ns/mnt") != os.environ["CALLERS_MOUNTS"]
    # The caller listens on this port, too.
    socket.create_server(("127.0.0.1", int(os.environ["CALLERS_PORT"]))).close()

if __name__ == "__main__":
    test_surroundings()
"""


@pytest.mark.parametrize(
    "command",
    [
        [ROOT / "tests" / "scripts" / "isolated", sys.executable],
        [sys.executable, "-m", "pytest", "-c", ROOT / "tests" / "pytest.ini"],
        [sys.executable, "-m", "pytest", "-c", ROOT / "tests" / "pytest.ini", "-n1"],
    ],
    ids=["isolated", "pytest", "xdist"],
)
def test_tests_inherit_nothing_from_their_caller(tmp_path, command):
    def as_under_nohup():
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        os.umask(0o077)

    file = tmp_path / "test_surroundings.py"
    file.write_text(SURROUNDINGS)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        environment = os.environ | {
            "LC_ALL": "POSIX",
            "TZ": "CET-1",
            "https_proxy": "http://127.0.0.1:1",
            "CALLERS_MOUNTS": os.readlink("/proc/self/ns/mnt"),
            "CALLERS_PORT": str(listener.getsockname()[1]),
        }
        done = subprocess.run(
            [*command, file], env=environment, preexec_fn=as_under_nohup, capture_output=True
        )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("inside", "lacking"),
    [
        (["unshare", "--mount", "sh", "-c", WITHOUT_DEVICES, "sh"], "/dev/fuse"),
        (["setpriv", "--bounding-set", "-sys_admin"], "the capability CAP_SYS_ADMIN"),
    ],
    ids=["device", "capability"],
)
def test_the_demo_says_why_a_machine_cannot_mount(inside, lacking):
    done = run(*inside, ROOT / "tests/scripts/setup.sh", "demo", check=False)
    line = f"setup: for make demo, this machine lacks: {lacking}\n"
    assert (done.returncode, done.stdout + done.stderr) == (1, line)
