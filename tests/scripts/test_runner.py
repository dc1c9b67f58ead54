"""The runner behind `make test`: a test that did not run never counts as passed."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "scripts"))

from reports import count_closing_line, count_junit, report  # noqa: E402
from runner import Step, run_all  # noqa: E402
from skips import AllowedSkips  # noqa: E402
from steps import test_steps as steps_of_make_test  # noqa: E402
from steps import verify_steps  # noqa: E402

NO_NIXPKGS = "LITEFS_PY_TEST_NIXPKGS names no copy of nixpkgs"


def totals(logs, *steps):
    """Passed, failed and skipped of each step, and the exit code."""
    results = run_all(list(steps), logs)
    counts = [(one.counts.passed, one.counts.failed, one.counts.skipped) for one in results]
    return counts, report(results)


def printing(text, name="script"):
    return Step(name, [["echo", text]], count_closing_line)


@pytest.mark.parametrize(
    ("skip", "counts", "code"),
    [
        (f"SKIPPED packaging.test_nix::test_it: {NO_NIXPKGS}", (2, 0, 1), 0),
        (f"SKIPPED cluster.test_basics::test_it: {NO_NIXPKGS}", (2, 1, 0), 1),
        ("SKIPPED packaging.test_nix::test_it: the server did not start", (2, 1, 0), 1),
        ("", (2, 1, 0), 1),
    ],
    ids=["listed", "another test", "another reason", "no reason"],
)
def test_a_skip_fails_unless_the_list_has_its_test_and_its_reason(tmp_path, skip, counts, code):
    step = printing(f"{skip}\n2 passed, 0 failed, 1 skipped")
    assert totals(tmp_path, step) == ([counts], code)


def test_a_step_that_is_skipped_or_runs_no_test_fails(tmp_path):
    steps = [Step("skipped", [["true"]], skip="no time"), printing("nothing", "empty")]
    assert totals(tmp_path, *steps) == ([(0, 1, 0), (0, 1, 0)], 1)


def test_an_exit_code_fails_a_step_whose_tests_have_passed(tmp_path):
    step = printing("2 passed, 0 failed, 0 skipped")
    step.commands.append(["false"])
    assert totals(tmp_path, step) == ([(2, 1, 0)], 1)


def test_a_step_waits_for_what_it_needs_and_fails_with_it(tmp_path):
    made = tmp_path / "made"
    steps = [
        Step("make", [["touch", str(made)]], is_background=True),
        Step("use", [["cat", str(made)]], needs=("make",)),
        Step("broken", [["false"]]),
        Step("after", [["rm", str(made)]], needs=("use", "broken")),
    ]
    assert totals(tmp_path, *steps) == ([(1, 0, 0), (1, 0, 0), (0, 1, 0), (0, 1, 0)], 1)
    assert made.exists()


@pytest.mark.parametrize("plan", [steps_of_make_test, verify_steps])
def test_no_background_step_is_the_first_to_install_a_tool(plan):
    """Beside a busy core, such a step gets so little time that its downloads fail."""
    installed = set()
    for step in plan():
        tools = {
            tool for cmd in step.commands if cmd[0] == "tests/scripts/setup.sh" for tool in cmd[1:]
        }
        assert not (step.is_background and tools - installed), step.name
        installed |= tools


def test_the_report_of_an_earlier_run_is_not_counted(tmp_path):
    (tmp_path / "suite.xml").write_text('<testsuite><testcase name="old"/></testsuite>')
    assert totals(tmp_path, Step("suite", [["true"]], count_junit)) == ([(0, 1, 0)], 1)


def test_only_a_star_is_special_in_the_list():
    allowed = AllowedSkips.parse("no *\n    # a comment\n    a::b[x-1]\n")
    assert allowed.has("a::b[x-1]", "no disk")
    assert not allowed.has("a::bx", "no disk")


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
