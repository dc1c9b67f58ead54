"""The console of the disk images (images/machine/console), with stand-ins for the programs that it asks.
vm-tests/debian/seeded.py reads it on real machines."""

import os
import subprocess
from pathlib import Path

import pytest

CONSOLE = Path(__file__).parents[2] / "images/machine/console"
PROGRAMS = {
    "agetty": "echo >> reloads",
    "journalctl": "echo the seed expired on Monday",
    "systemctl": 'cat "$4" 2>/dev/null',
    "litefs-py": 'cat "$1"',
    "ip": """case $* in
        *link*) printf '%s\\n' 'lo UNKNOWN 00:00' 'eno1 DOWN aa:01' 'eno2 UP aa:02' 'docker0 DOWN aa:03' ;;
        *eno2*) echo eno2 UP 10.0.0.50/32 10.0.0.2/24 ;;
    esac""",
}
CLEAR_SCREEN = r"\e[H\e[J"
STATUS = """\
cluster home, node n2: follower, term 3, quorum ok (12 ms ago), applied 9 of 9, lag 0 ms, up 5s

NAME  ROLE      STATE      ADDRESS        MATCHED  LAG   RTT  SYNC
n1    leader    reachable  10.0.0.1:4321        9    0  <1ms   2ms
n2    follower  reachable  10.0.0.2:4321        9    0     -   2ms

APPLICATION  STATE    NODE  STANDBYS  DIRECTORY  ADDRESS
vault        running  n1    n2        vault      10.0.0.50/24

safety: at risk
  there is no backup
"""


@pytest.fixture
def console(tmp_path):
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    def show(**answers):
        for name, text in answers.items():
            (tmp_path / name).write_text(text)
        environment = {
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "LITEFS_PY_CONFIG": "status",
            "LITEFS_PY_CONSOLE_DIRECTORY": str(tmp_path),
        }
        subprocess.run([CONSOLE], cwd=tmp_path, env=environment, check=True, start_new_session=True)
        text = (tmp_path / "litefs-py.issue").read_text()
        assert text.startswith(CLEAR_SCREEN)
        text = text.removeprefix(CLEAR_SCREEN)
        assert len(text.splitlines()) <= 19 and max(map(len, text.splitlines())) < 80, text
        return text

    return show


def test_a_blank_machine_asks_for_a_seed_and_names_its_cards(console):
    text = console()
    assert "litefs-py seed cluster.yml" in text
    assert text.endswith("  eno1 aa:01 no address\n  eno2 aa:02 10.0.0.50/32\n\n")


def test_it_shows_what_the_seed_waits_for_or_why_it_failed(console):
    assert "Seed: waiting for litefs-py-seed.service to start\n" in console(seed="")
    assert "Seed: waiting for n3\n" in console(SubState="running", StatusText="waiting for n3")
    assert "Seed: FAILED: the seed expired on Monday\n" in console(SubState="auto-restart")


def test_a_node_shows_the_verdict_and_the_way_to_the_page(console):
    text = console(status=STATUS, config="api:\n  listen: 0.0.0.0:9000\nmesh:\n  listen: x:1\n")
    assert "node n2: follower\nSafety: AT RISK\n  there is no backup\n" in text
    assert "Application vault at 10.0.0.50/24: running on n1, standbys: n2\n" in text
    assert "  ssh -L 9000:127.0.0.1:9000 root@10.0.0.2\n" in text


@pytest.mark.parametrize(
    "status",
    [
        "",
        "cannot connect to the node",
        STATUS.replace("quorum ok (12 ms ago)", "no quorum for 5s"),
        STATUS.replace("leader    reachable", "follower  unreachable"),
    ],
    ids=["silent", "down", "no quorum", "the application's machine is away"],
)
def test_what_is_unknown_is_not_shown_as_fine(console, status):
    console(status=STATUS)
    text = console(status=status)
    assert "unknown" in text.lower() and "running" not in text


def test_a_node_that_is_starting_is_no_alarm_unless_it_has_failed_before(console):
    starting = "litefs-py: the node is starting\n"
    assert starting in console(status="No such file or directory", NRestarts="0", SubState="start")
    assert starting in console(SubState="dead", Job="17")
    assert "UNKNOWN" in console(SubState="dead", Job="")
    assert "UNKNOWN" in console(SubState="start", NRestarts="1")


def test_a_run_that_systemd_ends_leaves_no_old_verdict(console):
    console(status=STATUS)
    assert "UNKNOWN" in console(systemctl="#!/bin/sh\nkill 0\n")


def test_many_long_problems_still_fit_the_screen(console):
    row = next(line for line in STATUS.splitlines(keepends=True) if line.startswith("vault"))
    status = STATUS.replace(row, row * 9) + f"  {'a long problem ' * 20}\n" * 9
    config = f"api:\n  listen: '[{'abcd:' * 7}abcd]:8008'\n"
    text = console(status=status, config=config, SubState="running", StatusText="waiting " * 99)
    assert text.count(" ...\n") == 3 and "ssh -L" in text


def test_it_is_printed_again_only_after_a_real_change(console, tmp_path):
    console(status=STATUS)
    console(status=STATUS.replace("12 ms", "13 ms").replace("9", "10"))
    assert (tmp_path / "reloads").read_text() == "\n"
