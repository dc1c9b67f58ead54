"""What `make torture` selects, and which results it keeps."""

import re
import runpy
import subprocess
from dataclasses import replace

import pytest
import steps
from runner import ROOT, Step, run_step
from torture_parts import ALWAYS, SHIPPED, Part, parts, suite

# The name `torture` is also that of a directory and of a module of tests/litefs.
torture = runpy.run_path(str(ROOT / "tests/scripts/torture.py"))


def test_samples_fit_their_time_and_reach_every_part_that_can_fit():
    table = parts(1)
    samples = [torture["sample"](table, seed) for seed in range(500)]
    minutes = [sum(table[name].minutes for name in names) for names in samples]
    assert max(minutes) <= torture["SAMPLE_MINUTES"]
    missed = set(table).difference(*samples)
    assert missed == {"mutants", "backup-year"}
    assert all(names[: len(ALWAYS)] == ALWAYS for names in samples)


def test_each_suite_with_slow_cases_is_in_a_part():
    marked = {
        name.split("/")[1]
        for name in steps.git_files("tests/*/test_*.py")
        if re.search(r"^from harness.tiers|mark\.slow", (ROOT / name).read_text(), re.M)
    }
    words = {word for part in parts(1).values() for word in part.step.commands[-1]}
    # The tests of the scripts only mention the marker.
    assert {name for name in marked if f"tests/{name}" not in words} == {"scripts"}


def test_each_input_exists():
    assert not [
        path for part in parts(1).values() for path in part.inputs if not (ROOT / path).exists()
    ]


def test_a_part_builds_the_program_that_it_runs():
    """A fresh clone has no debug build, and any other clone may have an outdated one."""
    for name in ("soak", "nemesis-3", "files", "django-1", "wheels", "packages"):
        step = parts(1)[name].step
        assert step.environment["LITEFS_PY"] == SHIPPED, name
        assert any(command[-1] == "static" for command in step.commands), name


def test_the_tests_of_a_part_are_counted_under_its_name(tmp_path):
    test = tmp_path / "test_two.py"
    test.write_text("def test_one(): pass\ndef test_two(): pass\n")
    step = suite(1, str(test)).step
    # The commands before the last one build the program.
    step = replace(step, name="part", commands=step.commands[-1:])
    counts = run_step(step, tmp_path).counts
    assert (counts.passed, counts.failed) == (2, 0)


@pytest.mark.parametrize(("edited", "runs"), [("input", 2), ("other", 1)])
def test_an_edit_discards_only_the_results_that_it_can_affect(tmp_path, monkeypatch, edited, runs):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    monkeypatch.setattr(steps, "ROOT", tmp_path)
    run_part = torture["run_part"]
    replaced = {
        "ROOT": tmp_path,
        "RESULTS": tmp_path,
        "run_step": lambda it: run_step(it, tmp_path),
    }
    for name, value in replaced.items():
        monkeypatch.setitem(run_part.__globals__, name, value)
    part = Part(Step("", [["sh", "-c", "echo >>runs"]], directory=tmp_path), ("input",), 1)
    (tmp_path / "input").write_text("first")
    run_part("part", part, 1, may_reuse=True)
    (tmp_path / edited).write_text("second")
    assert run_part("part", part, 1, may_reuse=True).counts.passed == 1
    assert (tmp_path / "runs").read_text() == "\n" * runs
