#!/usr/bin/env python3
"""The steps of `make lint`, `make test` and `make verify`. torture.py has the long ones.

    tests/scripts/steps.py verify                  all steps of a target
    tests/scripts/steps.py verify files nemesis    only these, with the steps that they need

It ends with one table and the line `N passed, N failed, N skipped`. The exit code is 1 if a test failed, or if one was
skipped that tests/allowed-skips.txt does not name. target/test-logs has each step's output, and the time of each test.
It uses only the standard library, because it runs before anything is installed.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace

from reports import (
    count_cargo,
    count_closing_line,
    count_junit,
    count_nextest,
    count_nothing,
    report,
    write_times,
)
from runner import LOGS, ROOT, SLOTS, Step, log_of, run_all

VENV = ROOT / ".venv" / "bin"
TOOLS = ROOT / "target" / "tools" / "bin"
# The workspace of the Python packages, with an environment of its own.
PYTHON = ROOT / "python"
PYTHON_TOOLS = PYTHON / ".venv" / "bin"
PYTHON_FOLDERS = ["images", "tests", "vm-tests"]

ISOLATED = str(ROOT / "tests" / "scripts" / "isolated")
PROGRAM = str(ROOT / "target" / "debug" / "litefs-py")
TEST_ENVIRONMENT = {
    "LITEFS_PY": PROGRAM,
    # The tests share the processors, so their deadlines are longer (tests/harness/processes.py).
    "LITEFS_PY_TIMEOUT_FACTOR": str(SLOTS),
}
STATIC = f"{os.uname().machine}-unknown-linux-musl"

# Runs Django's own tests on a mount: those about databases, or all of them with --all.
DJANGO_SUITE = "litefs-django/tests/suite/run.py"

# The test programs of cargo that `make test` runs, and those that `make verify` runs.
QUICK_TARGETS = ["rooms", "capture_recorded", "raft_cluster", "write_path", "dev"]
LONG_TARGETS = ["power_loss", "ltx_go"]

# The tests on real clusters that find the most failures.
QUICK_CLUSTER_TESTS = [
    f"tests/cluster/test_{name}.py" for name in ("failover", "basics", "write_anywhere")
]


def git_files(*patterns: str) -> list[str]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return listed.stdout.split()


def in_background(*steps: Step, after: tuple[str, ...] = ()) -> list[Step]:
    return [replace(step, is_background=True, needs=(*step.needs, *after)) for step in steps]


# Building


def cargo_targets(names: list[str]) -> list[str]:
    return [f"--test={name}" for name in names]


def build_step(targets: list[str]) -> Step:
    """The optimised program, with these test programs."""
    command = ["cargo", "test", "--locked", "--no-run", "--profile=dev", *cargo_targets(targets)]
    return Step("build", [command], count_nothing)


def tools_step() -> Step:
    return Step("tools", [["tests/scripts/setup.sh", "python", "uv", "nextest"]], count_nothing)


def downloads_step() -> Step:
    """Fetches what the background steps need. On a busy machine, a server would drop their slow connections."""
    commands = [
        ["tests/scripts/setup.sh", "deny", "nix"],
        ["cargo", "fetch", "--locked"],
        ["cargo", "fetch", "--locked", "--manifest-path", "tests/model/Cargo.toml"],
        [sys.executable, "tests/sqlite_programs/source.py", "--download"],
    ]
    return Step("downloads", commands, count_nothing, {"PYTHONPATH": str(ROOT / "tests")}, slots=0)


# Lints


def quick_lint_steps() -> list[Step]:
    ruff = [
        [str(VENV / "ruff"), *words, *PYTHON_FOLDERS]
        for words in (["check"], ["format", "--check"])
    ]
    # python/ has its own settings, type checks and import rules.
    python = [["ruff", "check"], ["ruff", "format", "--check"], ["mypy"], ["lint-imports"]]
    python = [[str(PYTHON_TOOLS / program), *words] for program, *words in python]
    return [
        Step("fmt", [["cargo", "fmt", "--check", "--", "--color", "never"]]),
        Step("ruff", ruff, needs=("tools",)),
        Step("python lint", python, folder=PYTHON, needs=("tools",)),
    ]


def clippy_step(*needs: str) -> Step:
    command = ["cargo", "clippy", "--locked", "--all-targets", "--", "-D", "warnings"]
    return Step("clippy", [command], needs=needs)


def other_lint_steps() -> list[Step]:
    """Dependencies, shell and Nix."""
    deny = [
        ["tests/scripts/setup.sh", "deny"],
        ["cargo", "fetch", "--locked"],
        [str(TOOLS / "cargo-deny"), "--offline", "check", "bans", "licenses", "sources"],
    ]
    scripts = ["*.sh", ".ci/run", "tests/scripts/isolated", "images/packaging/deb/p*"]
    scripts = git_files(*scripts, "images/machine/*", "images/install")
    nix = git_files("*.nix")
    nix_lints = [
        ["tests/scripts/setup.sh", "nix"],
        [str(TOOLS / "nixfmt"), "--check", *nix],
        [str(TOOLS / "deadnix"), "--fail", *nix],
        ["nix-instantiate", "--parse", *nix],
    ]
    return [
        Step("deny", deny),
        Step("shellcheck", [[str(VENV / "shellcheck"), *scripts]], needs=("tools",)),
        Step("nix", nix_lints),
    ]


# Tests


def junit_option(name: str) -> str:
    return f"--junitxml={log_of(name).with_suffix('.xml')}"


def parallel_options(slots: int) -> list[str]:
    """The tests of one file share their cluster, so they stay together."""
    return [f"--numprocesses={slots}", "--dist=loadfile", "--max-worker-restart=0"] * (slots > 1)


def nextest_step(name: str, *targets: str, slots: int) -> Step:
    """.config/nextest.toml has a profile for each such step."""
    profile = name.replace(" ", "-")
    command = [str(TOOLS / "cargo-nextest"), "nextest", "run", "--locked", f"--profile={profile}"]
    command += [f"--test-threads={slots}", "--status-level=skip", *targets]
    junit = ROOT / "target" / "nextest" / profile / "junit.xml"
    link = ["ln", "-sf", str(junit), str(log_of(name).with_suffix(".xml"))]
    commands = [["rm", "-f", str(junit)], link, command]
    # Tests start `python3`, and the wrapper of a version manager takes longer than most of them.
    path = {"PATH": f"{VENV}:{os.environ['PATH']}"}
    return Step(name, commands, count_nextest, path, needs=("build", "tools"), slots=slots)


def simulation_step() -> Step:
    command = ["cargo", "test", "--locked", "--profile=dev", "--test=simulation"]
    return Step("simulation", [[ISOLATED, *command]], count_cargo, needs=("build",))


def pytest_step(name: str, *arguments: str, slots: int = 1) -> Step:
    """A suite of tests/, with the program of the step `build`."""
    command = [str(VENV / "pytest"), "-q", junit_option(name), *parallel_options(slots), *arguments]
    return Step(
        name, [command], count_junit, dict(TEST_ENVIRONMENT), needs=("build", "tools"), slots=slots
    )


def python_step(name: str, *arguments: str, slots: int = 1) -> Step:
    """The tests of python/, with that directory's environment."""
    step = pytest_step(name, *arguments, slots=slots)
    step.commands[0][0] = str(PYTHON_TOOLS / "pytest")
    return replace(step, folder=PYTHON)


def django_step(name: str, *options: str) -> Step:
    command = [str(PYTHON_TOOLS / "python"), DJANGO_SUITE]
    commands = [[*command, "--download"], [ISOLATED, *command, *options]]
    needs = ("build", "tools")
    return Step(
        name, commands, count_closing_line, dict(TEST_ENVIRONMENT), PYTHON, needs=needs, slots=2
    )


def model_step(name: str, *options: str) -> Step:
    """The model is a package of its own, with a lock file of its own."""
    command = ["cargo", "test", "--locked", "--manifest-path", "tests/model/Cargo.toml"]
    command += ["--target-dir", "target/model", "--", "--show-output", *options]
    return Step(name, [command], count_cargo)


def package_steps(profile: str, *options: str) -> tuple[Step, Step, Step]:
    """Builds and inspects the packages, and runs them in containers. `options` are passed to vm-tests/run."""
    folder = ROOT / "target" / ("packages" if profile == "dist" else f"{profile}-packages")
    environment = TEST_ENVIRONMENT | {
        "LITEFS_PY_STATIC": str(ROOT / "target" / STATIC / profile / "litefs-py"),
        "LITEFS_PY_PACKAGES": str(folder),
        "LITEFS_PY_PACKED": "9" if profile == "dist" else "1",
    }
    build = [["cargo", "build", "--locked", "--profile", profile, "--target", STATIC]]
    build += [[sys.executable, f"images/packaging/{kind}.py"] for kind in ("deb", "oci")]
    run = [sys.executable, "vm-tests/run", *options]
    machines = [[*run, "--prepare"], [ISOLATED, *run]]
    inspect = pytest_step("packages", "tests/packaging")
    return (
        Step("static", build, count_nothing, environment),
        replace(inspect, environment=environment, needs=(*inspect.needs, "static")),
        Step("machines", machines, count_closing_line, environment, needs=("static",)),
    )


# The targets of make


def lint_steps() -> list[Step]:
    return [tools_step(), clippy_step(), *quick_lint_steps(), *other_lint_steps()]


def test_steps() -> list[Step]:
    # Much of this build uses one core, so the tests that mostly wait run beside it.
    build = ["cargo", "test", "--locked", "--no-run", "--lib"]
    unit_build = Step("unit build", [build], count_nothing, needs=("build",))
    demo = [ISOLATED, sys.executable, "tests/demo/demo.py", "--program", PROGRAM]
    last = [
        nextest_step("units", "--lib", slots=2),
        python_step("python units", "-m", "not integration"),
        nextest_step("rust", "--cargo-profile=dev", *cargo_targets(QUICK_TARGETS), slots=1),
    ]
    return [
        build_step(QUICK_TARGETS),
        tools_step(),
        *in_background(*quick_lint_steps()),
        unit_build,
        pytest_step("cluster", *QUICK_CLUSTER_TESTS, slots=2),
        Step("demo", [demo], needs=("build",)),
        pytest_step("scripts", "tests/scripts"),
        *(replace(step, needs=(*step.needs, unit_build.name)) for step in last),
    ]


def verify_steps() -> list[Step]:
    """The steps that are in neither `make test` nor `make torture`."""
    seen = [f"--ignore={path}" for path in QUICK_CLUSTER_TESTS]
    static, packages, machines = package_steps("demo", "--fast")
    sqlite = [[sys.executable, "tests/sqlite_programs/source.py"]]
    programs = pytest_step("programs", "tests/sqlite_programs", slots=2)
    # Playwright is among the tools of python/.
    browser = replace(python_step("browser", "tests/browser"), folder=ROOT)
    return [
        build_step([*LONG_TARGETS, "simulation"]),
        tools_step(),
        downloads_step(),
        pytest_step("more clusters", "tests/cluster", *seen, slots=3),
        nextest_step("power loss", "--cargo-profile=dev", *cargo_targets(LONG_TARGETS), slots=1),
        *in_background(
            static,
            Step("sqlite", sqlite, count_nothing, {"PYTHONPATH": str(ROOT / "tests")}),
            simulation_step(),
            # It locks the build directory for minutes, in which cargo could start no test.
            clippy_step("power loss"),
            model_step("model"),
            *other_lint_steps(),
            after=("downloads",),
        ),
        pytest_step("files", "tests/files", slots=2),
        pytest_step("nemesis", "tests/torture"),
        python_step("python", "-m", "integration", slots=2),
        browser,
        pytest_step("released", "tests/released"),
        pytest_step("security", "tests/security"),
        django_step("django"),
        replace(programs, needs=(*programs.needs, "sqlite")),
        machines,
        packages,
        pytest_step("litefs", "tests/litefs"),
        pytest_step("mutants", "tests/mutants"),
    ]


def with_needs(steps: list[Step], names: list[str]) -> list[Step]:
    """The named steps, and those that they need."""
    wanted = {name.replace("-", " ") for name in names}
    if unknown := wanted - {step.name for step in steps}:
        known = ", ".join(step.name.replace(" ", "-") for step in steps)
        sys.exit(f"there is no step {unknown.pop()!r}; the steps are: {known}")
    for step in reversed(steps):
        if step.name in wanted:
            wanted |= set(step.needs)
    return [step for step in steps if step.name in wanted]


def main() -> int:
    plans: dict[str, Callable[[], list[Step]]] = {
        "lint": lint_steps,
        "test": test_steps,
        "verify": verify_steps,
    }
    target, *names = sys.argv[1:] or [""]
    if target not in plans:
        sys.exit(f"usage: {sys.argv[0]} {'|'.join(plans)} [STEP...]")
    steps = with_needs(plans[target](), names) if names else plans[target]()
    LOGS.mkdir(parents=True, exist_ok=True)
    results = run_all(steps)
    write_times(results, LOGS / f"times-{target}.tsv")
    return report(results)


if __name__ == "__main__":
    sys.exit(main())
