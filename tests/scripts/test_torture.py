"""What `make torture` selects, and which results it keeps."""

import re
import runpy
from dataclasses import replace

from runner import ROOT, git_files, run_step
from torture_parts import ALWAYS, SHIPPED, parts, suite

# The name `torture` is also that of a directory and of a module of tests/litefs.
torture = runpy.run_path(str(ROOT / "tests/scripts/torture.py"))


def test_samples_fit_their_time_and_reach_every_part_that_can_fit():
    table = parts(1)
    samples = [torture["sample"](table, seed) for seed in range(500)]
    minutes = [sum(table[name].minutes for name in names) for names in samples]
    assert max(minutes) <= torture["SAMPLE_MINUTES"]
    missed = set(table).difference(*samples)
    assert missed == {"backup-year"}
    assert all(names[: len(ALWAYS)] == ALWAYS for names in samples)


def test_each_suite_with_slow_cases_is_in_a_part():
    marked = {
        name.split("/")[1]
        for name in git_files("tests/*/test_*.py")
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
