"""Runs the steps of the tests, several at a time. Each step's output goes to target/test-logs/STEP.log."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from pathlib import Path

from reports import Counts, Result, count_junit, count_nothing, count_one, fail_unlisted_skips
from skips import SKIPS_FILE, AllowedSkips

ROOT = Path(__file__).resolve().parents[2]
LOGS = ROOT / "target" / "test-logs"
# What `tests/scripts/setup.sh litefs` installs.
LITEFS = ROOT / "target" / "tools" / "bin" / "litefs"

# So many tests run at the same time on each pair of cores. Most tests of real nodes wait more than they compute, but an idle
# cluster also uses a processor, so more tests at once would take longer.
SLOTS_PER_PAIR = 4
CORE_PAIRS = max(len(os.sched_getaffinity(0)) // 2, 1)
SLOTS = SLOTS_PER_PAIR * CORE_PAIRS
# So many steps compute in the background at the same time.
BACKGROUND_STEPS = 2
# When no step has ended for so many seconds, those that run are named.
HEARTBEAT_SECONDS = 60.0


@dataclass
class Step:
    """Commands that run one after the other, and how to count their tests."""

    name: str
    commands: list[list[str]]
    # With `count_junit`, the last command is pytest, and the runner tells it where to write.
    count: Callable[[Path], Counts] = count_one
    environment: dict[str, str] = field(default_factory=dict)
    # Where its commands run.
    directory: Path = ROOT
    # The steps that must have passed before it begins.
    needs: tuple[str, ...] = ()
    # How many tests it runs at the same time.
    slots: int = 1
    # It only computes and downloads nothing, so no timeout can fail it. It gets the processor time that the others leave.
    is_background: bool = False
    # The paths that alone decide its result, if they are known. reuse.py then keeps that result.
    inputs: tuple[str, ...] = ()


def git_files(*patterns: str) -> list[str]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return listed.stdout.split()


def log_of(name: str, logs: Path = LOGS) -> Path:
    return logs / f"{name.replace(' ', '-')}.log"


def temporary_of(name: str) -> Path:
    """The directory for a step's nodes and their logs. It is kept only if the step fails."""
    return Path(tempfile.gettempdir()) / f"pytest-{os.getpid()}-{name.replace(' ', '-')}"


def with_pytest_paths(step: Step, log: Path) -> Step:
    """Without `--basetemp`, pytest keeps the directories of its last three runs, so later steps would delete this one's."""
    if step.count is not count_junit:
        return step
    *before, last = step.commands
    paths = [f"--junitxml={log.with_suffix('.xml')}", f"--basetemp={temporary_of(step.name)}"]
    return replace(step, commands=[*before, [*last, *paths]])


def last_lines(log: Path, number: int) -> str:
    return "\n".join(log.read_text(errors="replace").rstrip().split("\n")[-number:])


def run_commands(step: Step, log: Path) -> tuple[bool, float]:
    """Whether all commands succeeded, and the processor time that they and their children used."""
    environment = {**os.environ, "CARGO_TERM_COLOR": "never", **step.environment}
    if LITEFS.exists():
        environment.setdefault("LITEFS_PY_TEST_LITEFS", str(LITEFS))
    # Without bytecode, each of the thousands of Python programs that the tests start compiles its imports.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    # sched(7): SCHED_IDLE runs only when nothing else wants to.
    priority = ["chrt", "--idle", "0"] if step.is_background else []
    cpu_seconds = 0.0
    with log.open("wb", buffering=0) as output:
        for command in step.commands:
            output.write(f"$ {' '.join(command)}\n".encode())
            try:
                process = subprocess.Popen(
                    [*priority, *command],
                    cwd=step.directory,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    umask=0o022,
                )
            except OSError as error:
                output.write(f"cannot run {command[0]}: {error}\n".encode())
                return False, cpu_seconds
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            cpu_seconds += usage.ru_utime + usage.ru_stime
            if process.returncode:
                output.write(f"exit code {process.returncode}\n".encode())
                return False, cpu_seconds
    return True, cpu_seconds


def run_step(step: Step, logs: Path = LOGS) -> Result:
    """Runs it, counts its tests, and prints how it ended."""
    log, began = log_of(step.name, logs), time.monotonic()
    log.with_suffix(".xml").unlink(missing_ok=True)
    is_good, cpu_seconds = run_commands(with_pytest_paths(step, log), log)
    counts = step.count(log)
    if not is_good and not counts.failed:
        counts.passed = 0 if step.count is count_one else counts.passed
        counts.failed, counts.failures = 1, [(step.name, last_lines(log, 2))]
    elif counts == Counts() and step.count is not count_nothing:
        counts.failed, counts.failures = 1, [(step.name, "it ran no test")]
    elif counts.failed and not counts.failures:
        counts.failures = [(step.name, last_lines(log, 5))]
    fail_unlisted_skips(step.name, counts, AllowedSkips.parse((ROOT / SKIPS_FILE).read_text()))
    seconds = time.monotonic() - began
    temporary = temporary_of(step.name)
    if counts.failed:
        end = f"FAILED after {seconds:.0f} s; the end of {log}:\n{last_lines(log, 40)}"
        if temporary.exists():
            end += f"\nThe files of its tests are kept in {temporary}."
    else:
        shutil.rmtree(temporary, ignore_errors=True)
        end = f"passed, {seconds:.0f} s"
    print(f"{step.name:<16} {end}", flush=True)
    return Result(step.name, counts, seconds, cpu_seconds)


def has_room(step: Step, running: list[Step]) -> bool:
    if step.is_background:
        return sum(other.is_background for other in running) < BACKGROUND_STEPS
    return sum(other.slots for other in running if not other.is_background) + step.slots <= SLOTS


def run_all(
    steps: list[Step], logs: Path = LOGS, run: Callable[[Step, Path], Result] = run_step
) -> list[Result]:
    """Begins each step as soon as it can; earlier steps come first. A step may only need earlier ones."""
    waiting = list(steps)
    running: dict[Future[Result], Step] = {}
    results: dict[str, Result] = {}
    with ThreadPoolExecutor(len(steps)) as threads:
        while waiting or running:
            for step in list(waiting):
                if not all(name in results for name in step.needs):
                    continue
                if failed := [name for name in step.needs if results[name].counts.failed]:
                    failure = (step.name, f"it did not run, because the step {failed[0]} failed")
                    results[step.name] = Result(step.name, Counts(failed=1, failures=[failure]))
                    waiting.remove(step)
                elif has_room(step, list(running.values())):
                    running[threads.submit(run, step, logs)] = step
                    waiting.remove(step)
            if waiting and not running:
                raise ValueError(f"the step {waiting[0].name} can never begin")
            done, _ = wait(running, HEARTBEAT_SECONDS, FIRST_COMPLETED)
            if running and not done:
                print(f"{'':<16} … {', '.join(step.name for step in running.values())}", flush=True)
            for future in done:
                results[running.pop(future).name] = future.result()
    return [results[step.name] for step in steps]
