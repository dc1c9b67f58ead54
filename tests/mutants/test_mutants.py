"""The patches fit the code and tests/scripts/mutants.py judges them correctly. Running that
script shows that each mutant is caught, which takes much longer."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "scripts"))

import mutants  # noqa: E402
from mutants import Outcome  # noqa: E402

ALL = mutants.all_mutants()


def test_each_patch_applies():
    assert [mutant.name for mutant in ALL if not mutant.apply(ROOT, "--dry-run")] == []


def test_only_an_assertion_that_needs_the_mutant_catches_it():
    caught = [
        (unbroken, broken)
        for unbroken in Outcome
        for broken in [*Outcome, None]
        if mutants.verdict(unbroken, broken)[0] == "passed"
    ]
    assert caught == [(Outcome.PASSED, Outcome.ASSERTION)]


@pytest.mark.parametrize(
    ("output", "outcome"),
    [
        ("test a ... ok\ntest result: ok. 1 passed; 0 failed; 0 ignored", Outcome.PASSED),
        ("test a ... FAILED\ntest result: FAILED. 2 passed; 1 failed;", Outcome.ASSERTION),
        ("test result: ok. 0 passed; 0 failed; 1 ignored", Outcome.NOTHING_RAN),
        ("fatal runtime error: stack overflow\nerror: test failed", Outcome.OTHER),
    ],
)
def test_the_output_of_cargo_is_judged(output, outcome):
    assert mutants.outcome_of_cargo(output) is outcome


SAMPLE = """
import pytest
from harness import Hung, SqlError

@pytest.fixture
def broken():
    assert False

def test_passed(): pass
def test_assertion_bare(): assert 1 + 1 == 3
def test_assertion_with_message(): assert False, "differs"
def test_assertion_of_raises():
    with pytest.raises(OSError): pass
def test_assertion_of_a_statement(): raise SqlError(dict(name="SQLITE_IOERR", error="I/O", seconds=0))
def test_assertion_of_a_deadline(): raise Hung("no answer")
def test_other_mistake(): raise KeyError("assert")
def test_other_fixture(broken): pass
def test_skipped(): pytest.skip("no LiteFS")
"""


def test_the_reports_of_pytest_are_judged(tmp_path):
    """The name of each sample begins with its outcome."""
    sample, junit = tmp_path / "test_sample.py", tmp_path / "junit.xml"
    assert mutants.outcome_of_pytest(junit) is Outcome.OTHER
    sample.write_text(SAMPLE)
    options = ["-c", ROOT / "tests/pytest.ini", f"--junitxml={junit}"]
    subprocess.run([sys.executable, "-m", "pytest", *options, sample], capture_output=True)
    cases = re.findall(r"<testcase [^>]*/>|<testcase .*?</testcase>", junit.read_text(), re.S)
    assert len(cases) == SAMPLE.count("def test_")
    for case in cases:
        junit.write_text(f"<testsuite>{case}</testsuite>")
        expected = re.search(r' name="test_([a-z]+)', case)[1].upper()
        assert mutants.outcome_of_pytest(junit) is Outcome[expected], case
    junit.write_text("<testsuite/>")
    assert mutants.outcome_of_pytest(junit) is Outcome.NOTHING_RAN


def test_a_build_error_and_a_test_without_an_end_are_no_assertions(tmp_path, monkeypatch):
    """A script stands in for cargo. Its test prints a failure before it hangs."""
    hang = 'echo "test result: FAILED. 0 passed; 1 failed;"; exec sleep 600'
    mutant = next(mutant for mutant in ALL if mutant.target.startswith("src/"))
    monkeypatch.setattr(mutants, "TREE", ROOT)
    monkeypatch.setattr(mutants, "JUNIT", tmp_path / "junit.xml")
    monkeypatch.setattr(mutants, "TEST_SECONDS_MAX", 0.2)
    for build_code, outcome in [(101, Outcome.NO_BUILD), (0, Outcome.TIMEOUT)]:
        script = f'[ "$0" = --no-run ] && exit {build_code}; {hang}'
        monkeypatch.setattr(mutants, "cargo_test", lambda _: ["sh", "-c", script])
        assert mutants.run_test(mutant, tmp_path / "log") is outcome
