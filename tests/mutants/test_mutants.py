"""The patches fit the code and name tests that CI runs, and tests/scripts/mutants.py judges them correctly. Running that
script shows that each mutant is caught, which takes much longer."""

import functools
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "scripts"))

import mutants  # noqa: E402
from mutants import Outcome  # noqa: E402

ALL = mutants.all_mutants()


def test_each_patch_applies():
    assert [mutant.name for mutant in ALL if not mutant.apply(ROOT, "--dry-run")] == []


def test_the_mutants_break_exactly_the_promises_and_rules_of_the_manual():
    page = (ROOT / "docs/internals/rules.md").read_text()
    section = page.partition("\n## Promises\n")[2].partition("\n## ")[0]
    promises = re.findall(r"^(?:\| |- \*\*)([a-z]+(?:-[a-z]+)*)(?: \||:\*\*)", section, re.M)
    rules = re.findall(r"^\*\*(Rule \d+)\.", page, re.M)
    assert {kept for mutant in ALL for kept in mutant.keeps} == {*promises, *rules}


def test_no_rule_or_promise_has_a_second_mutant():
    """Each patch has to be repaired when its code changes. One that names a rule and a promise counts for the rule."""
    counts = Counter(
        kept
        for mutant in ALL
        for kept in [one for one in mutant.keeps if one.startswith("Rule ")] or mutant.keeps
    )
    assert [kept for kept, count in counts.items() if count > 1] == []


@functools.cache
def rust_tests(target):
    """The full names of the tests of a cargo target that are not ignored, from its paths and inline modules."""
    top = ROOT / target if target.startswith("src/") else ROOT / "tests" / target
    files = {path: path.relative_to(top).with_suffix("").parts for path in top.rglob("*.rs")}
    files |= dict.fromkeys((ROOT / "tests").glob(f"{target}.rs"), ())
    item = r"^(?:pub\S* )?mod (\w+) \{|#\[(?:tokio::)?test\b(.*?)\bfn (\w+)"
    names = []
    for path, parts in files.items():
        modules, inline = [part for part in parts if part not in ("mod", "lib", "main")], []
        for module, attributes, test in re.findall(item, path.read_text(), re.M | re.S):
            if module:
                inline = [module]
            elif "#[ignore" not in attributes:
                names.append("::".join([*modules, *inline, test]))
    return names


def test_ci_runs_the_rust_test_of_each_mutant():
    """The simulation takes seeds instead of names."""
    missing = [
        mutant.name
        for mutant in ALL
        if mutant.target not in {*mutants.PYTHON_SUITES, "simulation"}
        for wanted in mutant.filters
        if not any(wanted in name for name in rust_tests(mutant.target))
    ]
    assert missing == []


@pytest.mark.parametrize("suite", sorted(mutants.PYTHON_SUITES))
def test_ci_runs_every_case_of_the_python_test_of_each_mutant(suite):
    """A name that does not exist is an error of pytest."""
    named = {test for mutant in ALL if mutant.target == suite for test in mutant.filters}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "slow", *named]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, done.stdout + done.stderr


def test_mutants_are_selected_by_name_change_and_chance():
    def names(*arguments):
        return [mutant.name for mutant in mutants.select(ALL, mutants.parse(list(arguments)))]

    assert names("record-ahead") == ["record-ahead"]
    assert "record-ahead" in names("11") and len(names("11")) < len(ALL) / 10
    assert names("--part=1/2") + names("--part=2/2") == names()
    assert len(names("--sample=20")) == 20 and names("--sample=20") != names("--sample=20")
    mutant = next(mutant for mutant in ALL if mutant.target == "cluster")
    test_file = mutant.filters[0].partition("::")[0]
    for changed in (mutant.patched_files()[0], test_file, f"tests/mutants/{mutant.name}.patch"):
        assert mutant.depends_on({"README.md", changed})
    assert not mutant.depends_on({"README.md", "tests/cluster/conftest.py"})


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
        ("FAILED it hangs: no end\ntest result: FAILED. 0 passed; 1 failed;", Outcome.TIMEOUT),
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
