"""The runner behind `make test`: a test that did not run never counts as passed."""

import sys
import tempfile

import pytest
import rust_tests
import steps
from reports import count_cargo, count_closing_line, count_junit, report
from runner import ROOT, Step, run_all
from skips import AllowedSkips

NO_NIXPKGS = "LITEFS_PY_TEST_NIXPKGS names no copy of nixpkgs"


def totals(logs, *plan):
    """Passed, failed and skipped of each step, and the exit code."""
    results = run_all(list(plan), logs)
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


@pytest.mark.parametrize(
    ("printed", "named"),
    [("FAILED proxy: no answer", "proxy: no answer"), ("broken", "script: $ echo")],
)
def test_the_report_names_each_failure(tmp_path, capsys, printed, named):
    totals(tmp_path, printing(f"{printed}\n2 passed, 1 failed, 0 skipped"))
    assert f"\nfailed   {named}" in capsys.readouterr().out


def test_a_step_that_runs_no_test_fails(tmp_path):
    assert totals(tmp_path, printing("nothing")) == ([(0, 1, 0)], 1)


def test_an_exit_code_fails_a_step_whose_tests_have_passed(tmp_path):
    step = printing("2 passed, 0 failed, 0 skipped")
    step.commands.append(["false"])
    assert totals(tmp_path, step) == ([(2, 1, 0)], 1)


def test_a_step_waits_for_what_it_needs_and_fails_with_it(tmp_path):
    made = tmp_path / "made"
    plan = [
        Step("make", [["touch", str(made)]], is_background=True),
        Step("use", [["cat", str(made)]], needs=("make",)),
        Step("broken", [["false"]]),
        Step("after", [["rm", str(made)]], needs=("use", "broken")),
    ]
    assert totals(tmp_path, *plan) == ([(1, 0, 0), (1, 0, 0), (0, 1, 0), (0, 1, 0)], 1)
    assert made.exists()


@pytest.mark.parametrize("plan", [steps.test_steps, steps.verify_steps])
def test_no_background_step_is_the_first_to_install_a_tool(plan):
    """Beside a busy core, such a step gets so little time that its downloads fail."""
    installed = set()
    for step in plan():
        tools = {tool for cmd in step.commands if cmd[0] == steps.SETUP for tool in cmd[1:]}
        assert not (step.is_background and tools - installed), step.name
        installed |= tools


def test_the_report_of_an_earlier_run_is_not_counted(tmp_path):
    (tmp_path / "suite.xml").write_text('<testsuite><testcase name="old"/></testsuite>')
    assert totals(tmp_path, Step("suite", [["true"]], count_junit)) == ([(0, 1, 0)], 1)


def test_only_a_failed_step_keeps_the_files_of_its_tests(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    plan = []
    for name in ("bad", "good"):
        test = tmp_path / f"test_{name}.py"
        test.write_text(
            f"def test_it(tmp_path):\n"
            f"    (tmp_path / 'node.txt').write_text('{name}')\n"
            f"    assert {name == 'good'}\n"
        )
        command = [sys.executable, "-m", "pytest", str(test)]
        plan.append(Step(name, [command], count_junit, directory=tmp_path))
    assert totals(tmp_path, *plan) == ([(0, 1, 0), (1, 0, 0)], 1)
    (kept,) = tmp_path.glob("*/test_it0/node.txt")
    assert kept.read_text() == "bad"
    assert f"kept in {kept.parents[1]}." in capsys.readouterr().out


def test_only_a_star_is_special_in_the_list():
    allowed = AllowedSkips.parse("no *\n    # a comment\n    a::b[x-1]\n")
    assert allowed.has("a::b[x-1]", "no disk")
    assert not allowed.has("a::bx", "no disk")


def test_each_integration_test_of_cargo_belongs_to_one_step():
    found = [path.stem for path in (ROOT / "tests").glob("*.rs")]
    found += [path.parent.name for path in (ROOT / "tests").glob("*/main.rs")]
    listed = [*steps.UNPRIVILEGED_TARGETS, *steps.QUICK_TARGETS, *steps.LONG_TARGETS, "simulation"]
    assert sorted(found) == sorted(listed)


def test_the_modules_with_privileged_tests_exist():
    modules = [(crate, one) for crate, some in rust_tests.PRIVILEGED.items() for one in some]
    for crate, module in modules:
        path = ROOT / "src" / crate.removeprefix("litefs-py-") / module.replace("::", "/")
        parent = path.parent / "mod.rs" if path.parent.is_dir() else path.parent.with_suffix(".rs")
        is_inline = parent.is_file() and f"\nmod {path.name} {{" in parent.read_text()
        assert path.is_dir() or path.with_suffix(".rs").is_file() or is_inline, path


# It answers like a test program of cargo.
TEST_PROGRAM = """#!/bin/sh
case $2 in
--format=terse) printf '%s: test\\n' good crashes tests::space::good ;;
crashes) kill -KILL $$ ;;
*) printf '\\ntest %s ... ok\\ntest result: ok. 1 passed; 0 failed;\\n' "$2" ;;
esac
"""


@pytest.mark.parametrize(
    ("crate", "kind", "counts"),
    [
        ("litefs-py-store", "unprivileged", (1, 1, 0)),
        ("litefs-py-store", "privileged", (1, 0, 0)),
        ("litefs-py-raft", "unprivileged", (2, 1, 0)),
    ],
)
def test_a_rust_test_is_of_one_kind_and_a_crash_fails_it(tmp_path, crate, kind, counts):
    program = tmp_path / "program"
    program.write_text(TEST_PROGRAM)
    program.chmod(0o755)
    command = [sys.executable, rust_tests.__file__, "--run", kind, str(program)]
    step = Step("units", [command], count_cargo, {"CARGO_PKG_NAME": crate})
    assert totals(tmp_path, step) == ([counts], counts[1])
