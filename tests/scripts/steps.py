#!/usr/bin/env python3
"""The steps of `make lint`, `make test` and `make verify`. torture_parts.py has the long ones.

    tests/scripts/steps.py verify                  all steps of a target
    tests/scripts/steps.py verify files nemesis    only these, with the steps that they need

It prints one table and the line `N passed, N failed, N skipped`. The exit code is 1 if a test failed, or if one was
skipped that tests/allowed-skips.txt does not name. target/test-logs has each step's output, and the time of each test.
It uses only the standard library, because it runs before anything is installed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from reports import (
    count_cargo,
    count_closing_line,
    count_junit,
    count_nextest,
    count_nothing,
    report,
    write_times,
)
from reuse import run_or_reuse
from runner import CORE_PAIRS, LOGS, ROOT, SLOTS, Step, git_files, log_of, run_all

VENV = ROOT / ".venv" / "bin"
TOOLS = ROOT / "target" / "tools" / "bin"
# The workspace of the Python packages, with an environment of its own.
PYTHON = ROOT / "python"
PYTHON_TOOLS = PYTHON / ".venv" / "bin"
PYTHON_PATHS = ["images", "tests", "vm-tests", "vm-tests/run"]

SETUP = "tests/scripts/setup.sh"
ISOLATED = str(ROOT / "tests" / "scripts" / "isolated")
PROGRAM = str(ROOT / "target" / "debug" / "litefs-py")
TEST_ENVIRONMENT = {
    "LITEFS_PY": PROGRAM,
    # The tests share the processors, so their deadlines are longer (tests/harness/processes.py).
    "LITEFS_PY_TIMEOUT_FACTOR": "5",
}

# Runs Django's own tests on a mount: those about databases, or all of them with --all.
DJANGO_SUITE = "litefs-django/tests/suite/run.py"

# The results of the steps that name their inputs. setup.sh links it to the user's cache.
RESULTS = ROOT / "target" / "results"
# The inputs of each build.
CARGO = ("Cargo.toml", "Cargo.lock", ".cargo", "rust-toolchain.toml")
# The model is searched exhaustively, so only this code decides its result.
MODEL_INPUTS = (*CARGO, "src/base", "src/logic", "tests/model")

UNIT_TESTS = ["--lib", "--bins"]
# The integration tests that anybody can run. `make test` builds them without optimisation.
UNPRIVILEGED_TARGETS = ["capture_recorded", "fuzz_corpus", "raft_cluster"]
# The integration tests that need root or Go. `make verify` builds them with optimisation.
QUICK_TARGETS = ["write_path", "dev"]
LONG_TARGETS = ["power_loss", "ltx_go"]
# The tests of the mount over io_uring. All but the first run through /dev/fuse too. `make torture` has more of them.
IO_URING_TESTS = [
    "tests/files/test_io_uring.py", "tests/cluster/test_restarts.py", "tests/cluster/test_killed_daemon.py",
    "tests/files/test_ordinary_files.py",
]  # fmt: skip
# The seeds of `make test`. In `make verify`, the simulation chooses its seeds by the commit.
FEW_SEEDS = "200..204"

WHAT_VERIFY_ADDS = """
`make verify` adds the tests that mount: real clusters, power losses, the demo, the Python packages on a cluster, and
the packages in containers. It also adds more seeds of the simulation, the model checker and the other lints.
It needs root, /dev/fuse, namespaces, loop devices, apt and micromamba."""


def in_background(*steps: Step, after: tuple[str, ...] = ()) -> list[Step]:
    return [replace(step, is_background=True, needs=(*step.needs, *after)) for step in steps]


# Building


def cargo_targets(names: list[str]) -> list[str]:
    return [f"--test={name}" for name in names]


def cached(profile: str, *command: str) -> list[str]:
    """The command of Cargo, with the dependencies that the cache has for this directory of target."""
    return [sys.executable, "tests/scripts/cached.py", profile, *command]


def build_step(name: str, *arguments: str) -> Step:
    command = cached("debug", "cargo", "test", "--locked", "--no-run", *arguments)
    return Step(name, [command], count_nothing)


def tools_step(*more: str) -> Step:
    return Step("tools", [[SETUP, "python", "uv", *more]], count_nothing)


def downloads_step() -> Step:
    """Fetches what the background steps need. On a busy machine, a server would drop their slow connections."""
    commands = [
        [SETUP, "deny", "nix", "actions"],
        ["cargo", "fetch", "--locked"],
        [sys.executable, "tests/sqlite_programs/source.py", "--download"],
    ]
    environment = {"PYTHONPATH": str(ROOT / "tests")}
    return Step("downloads", commands, count_nothing, environment, needs=("tools",), slots=0)


# Lints


def quick_lint_steps() -> list[Step]:
    ruff = [
        [str(VENV / "ruff"), *words, *PYTHON_PATHS] for words in (["check"], ["format", "--check"])
    ]
    # python/ has its own settings, type checks and import rules.
    python = [["ruff", "check"], ["ruff", "format", "--check"], ["mypy"], ["lint-imports"]]
    python = [[str(PYTHON_TOOLS / program), *words] for program, *words in python]
    return [
        Step("fmt", [["cargo", "fmt", "--all", "--check", "--", "--color", "never"]]),
        Step("ruff", ruff, needs=("tools",)),
        Step("python lint", python, directory=PYTHON, needs=("tools",)),
    ]


def clippy_step(*needs: str) -> Step:
    command = ["cargo", "clippy", "--locked", "--workspace", "--all-targets", "--", "-Dwarnings"]
    return Step("clippy", [cached("debug", *command)], needs=needs)


def other_lint_steps() -> list[Step]:
    """Dependencies, shell, Nix and the workflow."""
    deny = [
        [SETUP, "deny"],
        ["cargo", "fetch", "--locked"],
        [str(TOOLS / "cargo-deny"), "--offline", "check", "bans", "licenses", "sources"],
    ]
    scripts = ["*.sh", ".ci/run", "tests/scripts/isolated", "images/packaging/deb/p*"]
    scripts = git_files(*scripts, "images/machine/*", "images/install")
    nix = git_files("*.nix")
    nix_lints = [
        [SETUP, "nix"],
        [str(TOOLS / "nixfmt"), "--check", *nix],
        [str(TOOLS / "deadnix"), "--fail", *nix],
        ["nix-instantiate", "--parse", *nix],
    ]
    shellcheck = f"-shellcheck={VENV / 'shellcheck'}"
    actionlint = [str(TOOLS / "actionlint"), shellcheck, *git_files(".github/workflows/*")]
    return [
        Step("deny", deny),
        Step("shellcheck", [[str(VENV / "shellcheck"), *scripts]], needs=("tools",)),
        Step("nix", nix_lints),
        Step("workflow", [[SETUP, "actions"], actionlint], needs=("tools",)),
    ]


# Tests


def parallel_options(slots: int) -> list[str]:
    """The tests of one file share their cluster, so they stay together."""
    return [f"--numprocesses={slots}", "--dist=loadfile", "--max-worker-restart=0"] * (slots > 1)


def rust_step(name: str, kind: str, *targets: str, slots: int = 1) -> Step:
    """The tests of one kind, as rust_tests.py selects them."""
    command = [ISOLATED, sys.executable, "tests/scripts/rust_tests.py", kind, "--locked", *targets]
    return Step(name, [command], count_cargo, quick_python(), needs=("build", "tools"), slots=slots)


def nextest_step(name: str, targets: list[str]) -> Step:
    """Integration tests that each need namespaces of their own. .config/nextest.toml has a profile for each step."""
    profile = name.replace(" ", "-")
    command = [str(TOOLS / "cargo-nextest"), "nextest", "run", "--locked", f"--profile={profile}"]
    command += ["--test-threads=1", "--status-level=skip", "--cargo-profile=dev"]
    junit = ROOT / "target" / "nextest" / profile / "junit.xml"
    link = ["ln", "-sf", str(junit), str(log_of(name).with_suffix(".xml"))]
    commands = [["rm", "-f", str(junit)], link, [*command, *cargo_targets(targets)]]
    return Step(name, commands, count_nextest, quick_python(), needs=("build", "tools"))


def quick_python() -> dict[str, str]:
    """Tests start `python3`, and the wrapper of a version manager takes longer than most of them."""
    return {"PATH": f"{VENV}:{os.environ['PATH']}"}


def simulation_step(*arguments: str) -> Step:
    command = ["cargo", "test", "--locked", "--test=simulation", *arguments]
    return Step("simulation", [[ISOLATED, *command]], count_cargo, needs=("build",))


def pytest_step(name: str, *arguments: str, slots: int = 1) -> Step:
    """A suite of tests/, with the program of the step `build`."""
    command = [str(VENV / "pytest"), "-q", *parallel_options(slots), *arguments]
    return Step(
        name, [command], count_junit, dict(TEST_ENVIRONMENT), needs=("build", "tools"), slots=slots
    )


def io_uring_step() -> Step:
    """It changes a setting of the kernel, so it takes all slots, and no other step mounts meanwhile."""
    step = pytest_step("io uring", *IO_URING_TESTS, slots=3)
    command = [sys.executable, "tests/harness/io_uring.py", *step.commands[0]]
    return replace(step, commands=[command], slots=SLOTS)


def python_step(name: str, *arguments: str, slots: int = 1) -> Step:
    """The tests of python/, with that directory's environment."""
    step = pytest_step(name, *arguments, slots=slots)
    step.commands[0][0] = str(PYTHON_TOOLS / "pytest")
    return replace(step, directory=PYTHON)


def django_step(*options: str) -> Step:
    command = [str(PYTHON_TOOLS / "python"), DJANGO_SUITE]
    commands = [[*command, "--download"], [ISOLATED, *command, *options]]
    needs = ("build", "tools")
    return Step(
        "django", commands, count_closing_line, dict(TEST_ENVIRONMENT), PYTHON, needs=needs, slots=2
    )


def model_step(*options: str) -> Step:
    command = ["cargo", "test", "--locked", "--profile=model", "--package=litefs-py-model"]
    command = cached("model", *command, "--", "--show-output", *options)
    return Step("model", [command], count_cargo, inputs=MODEL_INPUTS)


def machines_step(name: str, *options: str) -> Step:
    """Runs scenarios of vm-tests in containers, with the newest package."""
    run = [sys.executable, "vm-tests/run", *options]
    commands = [[*run, "--prepare"], [ISOLATED, *run]]
    return Step(name, commands, count_closing_line, dict(TEST_ENVIRONMENT))


def package_steps() -> list[Step]:
    """Packages the program of the other tests, inspects the packages, and runs them in containers."""
    environment = TEST_ENVIRONMENT | {
        "LITEFS_PY_DYNAMIC": PROGRAM,
        "LITEFS_PY_PACKAGES": str(ROOT / "target" / "test-packages"),
        "LITEFS_PY_PACKED": "1",
    }
    pack = [[sys.executable, f"images/packaging/{kind}.py"] for kind in ("deb", "oci")]
    users = [
        machines_step("machines", "--fast"),
        machines_step("added", "added_databases", "compose_failover", "seed", "migrations", "knot"),
        machines_step("hosts", "django_hosts"),
        pytest_step("packages", "tests/packaging"),
    ]
    return [
        Step("pack", pack, count_nothing, environment, needs=("build", "tools"), slots=0),
        *(replace(step, environment=environment, needs=("pack", "tools")) for step in users),
    ]


# The targets of make


def lint_steps() -> list[Step]:
    return [tools_step(), clippy_step(), *quick_lint_steps(), *other_lint_steps()]


def test_steps() -> list[Step]:
    """The steps that anybody can run: they need no root, no FUSE and no package of the system."""
    tests = [*UNIT_TESTS, *cargo_targets(UNPRIVILEGED_TARGETS)]
    # These run no program of ours, so they use the core that the chain of crates leaves idle.
    python = [
        python_step("python units", "-m", "not integration"),
        pytest_step("scripts", "tests/scripts"),
    ]
    return [
        build_step("build", *tests, "--test=simulation"),
        tools_step(),
        *quick_lint_steps(),
        *(replace(step, needs=("tools",)) for step in python),
        rust_step("units", "unprivileged", *UNIT_TESTS, slots=2),
        rust_step("rust", "unprivileged", *cargo_targets(UNPRIVILEGED_TARGETS)),
        simulation_step("--", "--seeds", FEW_SEEDS, "--twice", "1"),
    ]


def verify_steps() -> list[Step]:
    """The steps that are in neither `make test` nor `make torture`."""
    optimised = cargo_targets([*QUICK_TARGETS, *LONG_TARGETS, "simulation"])
    sqlite = [[sys.executable, "tests/sqlite_programs/source.py"]]
    programs = pytest_step("programs", "tests/sqlite_programs", slots=2)
    demo = [ISOLATED, sys.executable, "tests/demo/demo.py", "--program", PROGRAM]
    root_units = rust_step("root units", "privileged", *UNIT_TESTS)
    # Playwright is among the tools of python/.
    browser = replace(python_step("browser", "tests/browser"), directory=ROOT)
    return [
        # After `make test` there is nothing left to compile for this step.
        build_step("unit build", *UNIT_TESTS),
        build_step("build", "--profile=dev", *optimised),
        # These are installed while the compiler works.
        tools_step("nextest", "web", "restic", "go", "litefs", "s3", "ntfy", "packages", "nixpkgs"),
        downloads_step(),
        pytest_step("cluster", "tests/cluster", slots=3 * CORE_PAIRS),
        nextest_step("write path", QUICK_TARGETS),
        nextest_step("power loss", LONG_TARGETS),
        replace(root_units, needs=(*root_units.needs, "unit build")),
        *package_steps(),
        *in_background(
            Step("sqlite", sqlite, count_nothing, {"PYTHONPATH": str(ROOT / "tests")}),
            simulation_step("--profile=dev"),
            # It locks the build directory for minutes, in which cargo could start no test.
            clippy_step("root units", "write path", "power loss"),
            model_step(),
            *other_lint_steps(),
            after=("downloads",),
        ),
        pytest_step("released", "tests/released"),
        pytest_step("files", "tests/files", f"--ignore={IO_URING_TESTS[0]}", slots=2),
        pytest_step("differential", "tests/differential"),
        pytest_step("nemesis", "tests/torture"),
        python_step("python", "-m", "integration and not slow", slots=2),
        pytest_step("litefs", "tests/litefs"),
        browser,
        pytest_step("security", "tests/security"),
        django_step(),
        replace(programs, needs=(*programs.needs, "sqlite")),
        Step("demo", [demo], needs=("build",)),
        pytest_step("mutants", "tests/mutants"),
        io_uring_step(),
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
    results = run_all(steps, run=partial(run_or_reuse, results=RESULTS, may_reuse=not names))
    write_times(results, LOGS / f"times-{target}.tsv")
    code = report(results)
    if target == "test" and not names:
        print(WHAT_VERIFY_ADDS)
    return code


if __name__ == "__main__":
    sys.exit(main())
