#!/usr/bin/env python3
"""Runs the steps of `make lint`, `make test` and `make verify`, and counts what they did; torture.py has
the long ones.

Each step's output goes to target/test-logs/STEP.log. At the end: one table, why tests were
skipped, what failed, and the line `N passed, N failed, N skipped`. The exit code is 1 if anything failed.
After the name of the plan may come a number of minutes. A step that has not begun by then counts as skipped.
Standard library only: it runs before anything is installed.
"""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
import threading
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LOGS = ROOT / "target" / "test-logs"
VENV = ROOT / ".venv" / "bin"
# The workspace of the Python packages, with an environment of its own.
PYTHON = ROOT / "python"
PYTHON_TOOLS = PYTHON / ".venv" / "bin"
CARGO_DENY = ROOT / "target" / "tools" / "bin" / "cargo-deny"

# A step that says nothing for so many seconds is reported as running still.
HEARTBEAT = 30.0

# Django's own tests on a mount: the part about databases; with --all, the whole.
DJANGO_SUITE = "litefs-django/tests/suite/run.py"

PYTHON_FOLDERS = ["tests", "demo", "bench", "scripts", "packaging", "vm-tests"]


@dataclass
class Counts:
    """What a step did. A lint is one; a test run is as many as it had tests."""

    passed: int = 0
    failed: int = 0
    skipped: int = 0
    # Why something was skipped, and what went wrong in a test that failed: `NAME: TEXT`.
    reasons: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


@dataclass
class Step:
    """Commands, one after the other, and how to count them."""

    name: str
    commands: list[list[str]]
    count: Callable[[Path, bool], Counts]
    environment: dict[str, str] = field(default_factory=dict)
    # Why it is not run; empty: it is.
    skip: str = ""
    # Where its commands run.
    folder: Path = ROOT
    # It needs nothing of earlier steps, and no clock can fail it. So it begins at once, on the processor time that they
    # leave.
    runs_ahead: bool = False


def count_one(_log: Path, good: bool) -> Counts:
    return Counts(passed=1) if good else Counts(failed=1)


def count_cargo(log: Path, good: bool) -> Counts:
    """`test result:` lines. A test that prints `SKIPPED name: reason` did not do its work, and an
    ignored one is left to `make torture`."""
    text = log.read_text(errors="replace")
    counts = Counts()
    for passed, failed, ignored in re.findall(
        r"^test result: \S+ (\d+) passed; (\d+) failed; (\d+) ignored", text, re.MULTILINE
    ):
        counts.passed += int(passed)
        counts.failed += int(failed)
        counts.skipped += int(ignored)
    counts.reasons += [
        f"{name}: ignored here; make torture runs it"
        for name in re.findall(r"^test (.+?) \.\.\. ignored", text, re.MULTILINE)
    ]
    for name, reason in re.findall(r"^SKIPPED (.+?): (.+)$", text, re.MULTILINE):
        counts.passed -= 1
        counts.skipped += 1
        counts.reasons.append(f"{name}: {reason}")
    for name in re.findall(r"^test (.+?) \.\.\. FAILED$", text, re.MULTILINE):
        output = text.partition(f"---- {name} stdout ----\n")[2].partition("\n---- ")[0]
        panic = re.search(r"panicked at (.+\n.*)", output)
        counts.failures.append(f"{name}: {panic[1] if panic else 'its log has no panic'}")
    if not good and counts.failed == 0:
        counts.failed = 1
    return counts


def count_pytest(log: Path, good: bool) -> Counts:
    counts = Counts()
    report = log.with_suffix(".xml")
    if report.exists():
        for case in ElementTree.parse(report).iter("testcase"):
            skipped = case.find("skipped")
            failure = case.find("failure")
            if failure is None:
                failure = case.find("error")
            if failure is not None:
                counts.failed += 1
                counts.failures.append(f"{case.get('name')}: {failure.get('message')}")
            elif skipped is not None:
                counts.skipped += 1
                counts.reasons.append(f"{case.get('name')}: {skipped.get('message')}")
            else:
                counts.passed += 1
    if not good and counts.failed == 0:
        counts.failed = 1
    return counts


def count_closing_line(log: Path, good: bool) -> Counts:
    """A script that ends with `N passed, N failed, N skipped` itself."""
    text = log.read_text()
    closing = re.findall(r"^(\d+) passed, (\d+) failed, (\d+) skipped$", text, re.MULTILINE)
    counts = Counts(*map(int, closing[-1])) if closing else Counts()
    for name, reason in re.findall(r"^SKIPPED (.+?): (.+)$", text, re.MULTILINE):
        counts.reasons.append(f"{name}: {reason}")
    if not good and counts.failed == 0:
        counts.failed = 1
    return counts


def git_files(*patterns: str) -> list[str]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return listed.stdout.split()


def code_lint_steps() -> list[Step]:
    """What a change to the code breaks most: its tools are installed within seconds."""
    python = [folder for folder in PYTHON_FOLDERS if (ROOT / folder).is_dir()]
    ruff = str(VENV / "ruff")
    return [
        Step("fmt", [["cargo", "fmt", "--check", "--", "--color", "never"]], count_one),
        Step("clippy", [["cargo", "clippy", "--all-targets", "--", "-D", "warnings"]], count_one),
        Step("ruff check", [[ruff, "check", *python]], count_one),
        Step("ruff format", [[ruff, "format", "--check", *python]], count_one),
        # Formatting and lints of python/ with its own settings; types; who may import whom.
        Step(
            "python lint",
            [
                [str(PYTHON_TOOLS / "ruff"), "check"],
                [str(PYTHON_TOOLS / "ruff"), "format", "--check"],
                [str(PYTHON_TOOLS / "mypy")],
                [str(PYTHON_TOOLS / "lint-imports")],
            ],
            count_one,
            folder=PYTHON,
        ),
    ]


def other_lint_steps() -> list[Step]:
    """Dependencies, shell and Nix: some of these tools are compiled first."""
    steps = [
        Step(
            "deny",
            [
                ["scripts/setup.sh", "deny"],
                ["cargo", "fetch", "--locked"],
                [str(CARGO_DENY), "--offline", "check", "bans", "licenses", "sources"],
            ],
            count_one,
        ),
        Step(
            "shellcheck",
            [
                [
                    str(VENV / "shellcheck"),
                    *git_files(
                        "*.sh", ".ci/run", "packaging/deb/p*", "images/machine/*", "images/install"
                    ),
                ]
            ],
            count_one,
        ),
    ]
    nix = git_files("*.nix")
    if nix:
        step = Step("nix", [["nix-instantiate", "--parse", *nix]], count_one)
        if not have("nix-instantiate"):
            step.skip = "no nix on this machine"
        steps.append(step)
        tools = ROOT / "target" / "tools" / "bin"
        looked = [
            ["scripts/setup.sh", "nix"],
            [str(tools / "nixfmt"), "--check", *nix],
            [str(tools / "deadnix"), "--fail", *nix],
        ]
        steps.append(Step("nix lint", looked, count_one))
    return steps


def lint_steps() -> list[Step]:
    return [*code_lint_steps(), *other_lint_steps()]


def log_of(name: str) -> Path:
    return LOGS / f"{name.replace(' ', '-')}.log"


def junit_option(name: str) -> str:
    """Where `count_pytest` finds what a step's tests did."""
    return f"--junitxml={log_of(name).with_suffix('.xml')}"


def cargo_step(name: str, *targets: str, options: tuple[str, ...] = ("--show-output",)) -> Step:
    """Some of the targets of `cargo test`, with options for their programs."""
    command = ["cargo", "test", "--locked", "--no-fail-fast", *targets, "--", *options]
    return Step(name, [command], count_cargo)


def pytest_step(name: str, *arguments: str) -> Step:
    """Tests of real processes, with what `cargo test` has built."""
    command = [str(VENV / "pytest"), "-q", "-ra", junit_option(name), *arguments]
    program = {"LITEFS_PY": str(ROOT / "target" / "debug" / "litefs-py")}
    # `cargo build` would compile most dependencies again, without the features that those of the tests add.
    build = ["cargo", "test", "--locked", "--no-run", "--test=dev"]
    return Step(name, [build, command], count_pytest, program)


def browser_step() -> Step:
    """The page of the cluster in Chromium. Playwright is among the tools of python/."""
    step = pytest_step("browser", "tests/browser")
    step.commands[-1][0] = str(PYTHON_TOOLS / "pytest")
    return step


def demo_step() -> Step:
    """What `make demo` shows, with what `cargo test` has built."""
    program = str(ROOT / "target" / "debug" / "litefs-py")
    return Step("demo", [[sys.executable, "demo/demo.py", "--program", program]], count_one)


def python_step(name: str, *options: str) -> Step:
    """Tests of python/, the unit tests unless the options say otherwise; on real clusters with what
    `cargo test` has built."""
    command = [str(PYTHON_TOOLS / "pytest"), "-q", junit_option(name), *options]
    program = {"LITEFS_PY": str(ROOT / "target" / "debug" / "litefs-py")}
    return Step(name, [command], count_pytest, program, folder=PYTHON)


def python_script(name: str, *command: str) -> Step:
    """One of python/ that ends with its counts."""
    program = {"LITEFS_PY": str(ROOT / "target" / "debug" / "litefs-py")}
    command = (str(PYTHON_TOOLS / "python"), *command)
    return Step(name, [list(command)], count_closing_line, program, folder=PYTHON)


def model_step(name: str, *options: str) -> Step:
    """The model is a package of its own, with a lock file of its own."""
    command = ["cargo", "test", "--locked", "--manifest-path", "tests/model/Cargo.toml"]
    command += ["--target-dir", "target/model", "--", "--show-output", *options]
    return Step(name, [command], count_cargo)


STATIC = f"{os.uname().machine}-unknown-linux-musl"


def static_missing() -> str:
    """Why no static program can be built here; empty: it can."""
    if not have("musl-gcc"):
        return "no musl-gcc to build a static program with (Debian: musl-tools)"
    asked = ["rustc", "--print", "target-libdir", "--target", STATIC]
    told = subprocess.run(asked, cwd=ROOT, capture_output=True, text=True)
    if told.returncode or not Path(told.stdout.strip()).is_dir():
        return f"no {STATIC} to build for (rustup target add)"
    return ""


def package_steps(profile: str, *scenarios: str) -> list[Step]:
    """What is delivered: built, looked at, and run on machines of its own. `make test` has a program that is
    built quickly, and packages of its own folder."""
    folder = ROOT / "target" / ("packages" if profile == "dist" else f"{profile}-packages")
    environment = {
        "LITEFS_PY_STATIC": str(ROOT / "target" / STATIC / profile / "litefs-py"),
        "LITEFS_PY_PACKAGES": str(folder),
        "LITEFS_PY_PACKED": "9" if profile == "dist" else "1",
    }
    build = ["cargo", "build", "--locked", "--profile", profile, "--target", STATIC]
    static = Step("static", [build], count_one)
    looked = pytest_step("packages", "tests/packaging")
    looked.environment |= environment
    machines = Step("machines", [[sys.executable, "vm-tests/run", *scenarios]], count_closing_line)
    machines.environment = environment
    made = [[sys.executable, f"packaging/{kind}.py"] for kind in ("deb", "oci")]
    static.skip = static_missing()
    unpacked = [program for program in ("dpkg-deb", "readelf") if not have(program)]
    if static.skip or unpacked:
        made = []
        machines.skip = static.skip or f"no {unpacked[0]} to make a package with"
    # Some of them need no package.
    looked.commands = [*made, looked.commands[-1]]
    return [static, looked, machines]


# The targets of `cargo test` that take seconds. The others are steps of `make verify`.
QUICK_TARGETS = (
    "--lib",
    "--bins",
    *(
        f"--test={name}"
        for name in ("rooms", "capture_recorded", "raft_cluster", "write_path", "dev")
    ),
)

# The tests on real clusters that see most of what can break.
QUICK_CLUSTER_TESTS = tuple(
    f"tests/cluster/test_{name}.py" for name in ("basics", "failover", "write_anywhere")
)


def test_steps() -> list[Step]:
    """`make test`: under 15 minutes on two cores, with all that is installed and compiled."""
    return [
        *code_lint_steps(),
        cargo_step("cargo test", *QUICK_TARGETS),
        cargo_step("simulation", "--test=simulation", options=("--seeds", "0..20", "--twice", "2")),
        pytest_step("cluster", *QUICK_CLUSTER_TESTS),
        demo_step(),
        pytest_step("released", "tests/released"),
        python_step("python units", "-m", "not integration"),
    ]


def verify_steps() -> list[Step]:
    """`make verify`: what `make test` leaves out, and `make torture` does not take. A limit of time skips the last
    steps, so those come last that `make torture` has in a longer form."""
    seen = [f"--ignore={path}" for path in QUICK_CLUSTER_TESTS]
    static, *packages = package_steps("quick", "--fast")
    computing = [
        *other_lint_steps(),
        model_step("model"),
        cargo_step("more seeds", "--test=simulation"),
    ]
    return [
        cargo_step("power loss", "--test=power_loss", "--test=ltx_go"),
        pytest_step("more clusters", "tests/cluster", *seen),
        pytest_step("files", "tests/files"),
        browser_step(),
        pytest_step("nemesis", "tests/torture"),
        pytest_step("security", "tests/security"),
        pytest_step("litefs", "tests/litefs"),
        pytest_step("mutants", "tests/mutants"),
        python_step("python", "-m", "integration"),
        *(replace(step, runs_ahead=True) for step in computing),
        python_script("django", DJANGO_SUITE),
        pytest_step("programs", "tests/sqlite_programs"),
        replace(static, runs_ahead=True),
        *packages,
    ]


def have(program: str) -> bool:
    return any(
        os.access(Path(folder) / program, os.X_OK) for folder in os.get_exec_path() if folder
    )


def run(step: Step, log: Path) -> bool:
    """Runs a step's commands into its log; says now and then that it lives."""
    environment = {**os.environ, "CARGO_TERM_COLOR": "never", **step.environment}
    with log.open("wb") as output:
        for command in step.commands:
            output.write(f"$ {' '.join(command)}\n".encode())
            output.flush()
            try:
                process = subprocess.Popen(
                    command,
                    cwd=step.folder,
                    env=environment,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                )
            except OSError as error:
                output.write(f"cannot run {command[0]}: {error}\n".encode())
                return False
            done = threading.Event()
            if not step.runs_ahead:
                threading.Thread(target=heartbeat, args=(log, done), daemon=True).start()
            try:
                code = process.wait()
            finally:
                done.set()
            if code != 0:
                output.write(f"exit code {code}\n".encode())
                return False
    return True


def run_before(deadline: float, step: Step) -> bool | None:
    """Whether the step passed. None: it is too late to begin it."""
    return run(step, log_of(step.name)) if time.monotonic() < deadline else None


def give_way() -> None:
    """This thread, and the processes that it starts, run only while nothing else wants to (sched(7))."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def heartbeat(log: Path, done: threading.Event) -> None:
    while not done.wait(HEARTBEAT):
        print(f"      … {last_lines(log, 1).strip()[:90]}", flush=True)


def last_lines(log: Path, number: int) -> str:
    return "\n".join(log.read_text(errors="replace").rstrip().split("\n")[-number:])


def main() -> int:
    plans: dict[str, Callable[[], list[Step]]] = {
        "lint": lint_steps,
        "test": test_steps,
        "verify": verify_steps,
    }
    what, _, minutes = " ".join(sys.argv[1:]).partition(" ")
    if what not in plans or not re.fullmatch(r"\d*", minutes):
        sys.exit(f"usage: {sys.argv[0]} {'|'.join(plans)} [MINUTES]")
    deadline = time.monotonic() + 60 * int(minutes) if minutes else math.inf
    LOGS.mkdir(parents=True, exist_ok=True)
    for old in LOGS.iterdir():
        old.unlink()

    background = ThreadPoolExecutor(1, initializer=give_way)
    try:
        return report(run_all(plans[what](), background, deadline))
    finally:
        background.shutdown(cancel_futures=True)


def skipped(step: Step, reason: str) -> tuple[str, Counts, float]:
    print(f"{step.name:<12} skipped: {reason}", flush=True)
    return step.name, Counts(skipped=1, reasons=[f"{step.name}: {reason}"]), 0.0


def run_all(
    steps: list[Step], background: ThreadPoolExecutor, deadline: float
) -> list[tuple[str, Counts, float]]:
    ahead = {
        step.name: background.submit(run_before, deadline, step)
        for step in steps
        if step.runs_ahead and not step.skip
    }
    rows: list[tuple[str, Counts, float]] = []
    for step in steps:
        if step.skip:
            rows.append(skipped(step, step.skip))
            continue
        log = log_of(step.name)
        began = time.monotonic()
        print(f"{step.name:<12} …", flush=True)
        good = ahead[step.name].result() if step.runs_ahead else run_before(deadline, step)
        if good is None:
            rows.append(skipped(step, "the time was up; make verify without MINUTES runs it"))
            continue
        seconds = time.monotonic() - began
        counts = step.count(log, good)
        rows.append((step.name, counts, seconds))
        if counts.failed:
            print(f"{step.name:<12} FAILED after {seconds:.0f} s; the end of {log}:")
            print(last_lines(log, 40))
        else:
            print(f"{step.name:<12} passed, {seconds:.0f} s", flush=True)
    return rows


def report(rows: list[tuple[str, Counts, float]]) -> int:
    total = Counts()
    print(f"\n{'step':<14} {'passed':>7} {'failed':>7} {'skipped':>8} {'seconds':>8}")
    for name, counts, seconds in rows:
        print(
            f"{name:<14} {counts.passed:>7} {counts.failed:>7} {counts.skipped:>8} {seconds:>8.1f}"
        )
        total.passed += counts.passed
        total.failed += counts.failed
        total.skipped += counts.skipped
        total.reasons += counts.reasons
        total.failures += counts.failures
    for reason in total.reasons:
        print(f"skipped  {reason}")
    for failure in total.failures:
        print(f"failed   {' '.join(failure.split())[:400]}")
    print(f"\n{total.passed} passed, {total.failed} failed, {total.skipped} skipped")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
