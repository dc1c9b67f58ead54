"""Which results of steps are reused."""

import subprocess
from dataclasses import replace

import pytest
import reuse
import runner
from runner import Step


@pytest.fixture
def count_runs(tmp_path, monkeypatch):
    """Runs a step in a new repository, and returns how often it has really run."""
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / "tests").mkdir()
    (tmp_path / runner.SKIPS_FILE).touch()
    (tmp_path / "input").write_text("first")
    for module in (reuse, runner):
        monkeypatch.setattr(module, "ROOT", tmp_path)

    def count_runs(step, **options):
        options = {"results": tmp_path / "results", "may_reuse": True, **options}
        result = reuse.run_or_reuse(replace(step, directory=tmp_path), tmp_path, **options)
        assert result.counts.passed + result.counts.failed == 1
        return len((tmp_path / "runs").read_text())

    return count_runs


STEP = Step("step", [["sh", "-c", "echo >>runs"]], inputs=("input",))


@pytest.mark.parametrize(("edited", "runs"), [("input", 2), ("other", 1)])
def test_an_edit_discards_only_the_results_that_it_can_affect(count_runs, tmp_path, edited, runs):
    count_runs(STEP)
    (tmp_path / edited).write_text("second")
    assert count_runs(STEP) == runs


def test_a_step_runs_again_with_another_command_or_seed_and_on_request(count_runs):
    count_runs(STEP)
    assert count_runs(STEP, may_reuse=False) == 2
    assert count_runs(STEP, seed=1) == 3
    assert count_runs(replace(STEP, commands=[*STEP.commands, ["true"]]), seed=1) == 4


@pytest.mark.parametrize(
    "step",
    [replace(STEP, commands=[*STEP.commands, ["false"]]), replace(STEP, inputs=())],
    ids=["failed", "no inputs"],
)
def test_a_step_that_has_failed_or_names_no_inputs_always_runs(count_runs, step):
    assert [count_runs(step), count_runs(step)] == [1, 2]
