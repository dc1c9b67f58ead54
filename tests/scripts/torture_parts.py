"""The parts of `make torture`: the whole grids, the long runs, and the tests of the program as it is shipped."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace

from reports import count_cargo, count_closing_line, count_junit
from runner import ROOT, Step
from steps import (
    CARGO,
    MODEL_INPUTS,
    PYTHON_TOOLS,
    SETUP,
    VENV,
    cached,
    django_step,
    machines_step,
    model_step,
    python_step,
)

SHIPPED = str(ROOT / f"target/{os.uname().machine}-unknown-linux-musl/dist/litefs-py")
# The release that runs in one cluster with this one.
PREVIOUS_RELEASE = "861368cf"
# Release 0.4.0, which cannot, and which let both engines write in one cluster.
REFUSED_RELEASE = "9a6b12a0"
# The simulation's seeds with a witness begin here.
WITNESS_SEED = 1_000_000
# The tests of a daemon that dies or hangs, which also run over io_uring.
IO_URING_FAULTS = (
    "tests/cluster/test_resent_requests.py",
    "tests/cluster/test_restarts.py",
    "tests/cluster/test_half_faults.py::test_the_application_leaves_a_mount_that_does_not_answer",
)

# An edit of one of these paths discards the results of the parts that name it.
PROGRAM = (*CARGO, "src")
NODES = (*PROGRAM, "tests/harness", "tests/fixtures", "tests/pytest.ini", "tests/requirements.txt")
PACKAGES = (*NODES, "images", "python/litefs-py/build_litefs.py", "python/litefs-py/litefs.patch")
MACHINES = (*PACKAGES, "vm-tests", "README.md", "docs")


@dataclass(frozen=True)
class Part:
    step: Step
    inputs: tuple[str, ...]
    # About how long it takes on two cores, without the build.
    minutes: int

    def after(self, *commands: list[str], **environment: str) -> Part:
        """The same part, with commands that prepare it and more variables."""
        step = replace(self.step, commands=[*commands, *self.step.commands])
        return replace(self, step=replace(step, environment=step.environment | environment))


def shipped(step: Step, inputs: tuple[str, ...], minutes: int) -> Part:
    """Builds the program as it is shipped, and makes the step use it."""
    build = ["make", f"--directory={ROOT}", "static"]
    # The tests have no network, and those that build a package read the licences of all crates.
    fetch = ["cargo", "fetch", "--locked"]
    part = Part(step, inputs, minutes)
    return part.after(fetch, build, LITEFS_PY=SHIPPED, LITEFS_PY_STATIC=SHIPPED)


def cargo(minutes: int, test: str, *arguments: str) -> Part:
    """A test in Rust. The profile `dev` has the debug assertions."""
    command = ["cargo", "test", "--locked", "--profile=dev", f"--test={test}"]
    commands = [cached("debug", *command, "--no-run"), [*command, "--", *arguments]]
    return Part(Step("", commands, count_cargo), (*PROGRAM, f"tests/{test}"), minutes)


def backup_year() -> Part:
    """A year of a database of 1 GB, which passes about 2 TB through the checksums and needs an optimised build."""
    command = ["cargo", "test", "--locked", "--release", "--package=litefs-py-backup", "--lib"]
    test = [*command, "--", "--ignored", "--show-output", "a_year_of_a_gigabyte"]
    return Part(Step("", [test], count_cargo), PROGRAM, 60)


def pytest(minutes: int, path: str, *arguments: str, marker: str = "slow") -> Part:
    command = [str(VENV / "pytest"), "-q", "-ra", "-m", marker]
    suite = "/".join(path.split("/")[:2])
    return shipped(Step("", [[*command, path, *arguments]], count_junit), (*NODES, suite), minutes)


def suite(minutes: int, path: str, *arguments: str) -> Part:
    """All tests of a suite, whether they are slow or not."""
    return pytest(minutes, path, *arguments, marker="")


def script(minutes: int, path: str, *arguments: str, inputs: tuple[str, ...] = ()) -> Part:
    step = Step("", [[sys.executable, path, *arguments]], count_closing_line)
    return Part(step, (*inputs, path), minutes)


def nemesis(minutes: int, name: str, *arguments: str) -> Part:
    step = script(minutes, f"tests/torture/{name}.py", *arguments).step
    return shipped(step, (*NODES, "tests/torture"), minutes)


def beside(
    commit: str, part: Part, file: str = "litefs-py", name: str = "LITEFS_PY_EARLIER"
) -> Part:
    """Runs the part with an earlier release."""
    build = [sys.executable, "tests/scripts/earlier.py", commit, file]
    return part.after(build, **{name: str(ROOT / "target/earlier" / commit / file)})


def over_io_uring(part: Part) -> Part:
    *before, last = part.step.commands
    commands = [*before, [sys.executable, "tests/harness/io_uring.py", *last]]
    return replace(part, step=replace(part.step, commands=commands))


def python(minutes: int, *arguments: str) -> Part:
    return shipped(python_step("", *arguments), (*NODES, "python", "docs"), minutes)


def wheels() -> Part:
    """The wheels for both architectures, and one that is built from the sdist."""
    build = [str(PYTHON_TOOLS / "python"), "tools/wheels.py"]
    files = [f"litefs-py/tests/integration/test_{name}.py" for name in ("wheel", "sdist")]
    part = python(35, "-m", "integration", *files)
    dist = str(ROOT / "python" / "dist")
    return part.after(build, [*build, "--arch", "aarch64", "--or-skip"], LITEFS_PY_DIST=dist)


def nix_sandbox() -> Part:
    """The flake's builds and its installer, with the nixpkgs of nixpkgs.py."""
    files = [f"tests/packaging/test_{name}.py" for name in ("nixos_install", "sandbox")]
    step = Step("", [[str(VENV / "pytest"), "-q", "-ra", *files]], count_junit)
    inputs = (*MACHINES, "flake.nix", "nixos", "python", "tests")
    debian = [sys.executable, "vm-tests/run", "node_in_compose", "--prepare"]
    fetch = ["cargo", "fetch", "--locked"]
    return Part(step, inputs, 35).after([SETUP, "nix", "sandbox"], fetch, debian)


def machines(minutes: int, *options: str, before: tuple[list[str], ...] = ()) -> Part:
    part = Part(machines_step("", *options), MACHINES, minutes)
    return part.after(["make", "deb", "oci"], *before, LITEFS_PY_STATIC=SHIPPED)


def with_site(minutes: int, debian: str, *options: str) -> Part:
    """The scenario with a Django site, which is installed from our wheels for that release of Debian."""
    site = [sys.executable, "tests/scripts/wheels_for_machines.py", f"--debian={debian}"]
    part = machines(minutes, "django_site", *options, before=(site,))
    part = replace(part, inputs=(*MACHINES, "python"))
    return part.after(LITEFS_PY_SITE=str(ROOT / "target/site"))


def parts(seed: int, scale: int = 1) -> dict[str, Part]:
    """All parts by name. Those with random faults derive their seeds from `seed`, and run `scale` times as long."""
    chosen = f"--seed={seed}"
    series = ("series", f"--seeds={seed}-{seed + 1}", f"--seconds={300 * scale}")
    operator = ("operator_run", chosen, f"--rounds={scale}")
    half_faults = ("half_faults", chosen, f"--minutes={10 * scale}")
    plans = f"{seed}..{seed + 3 * scale}"
    upgrades = ("tests/cluster/test_rolling_upgrade.py", "tests/cluster/test_upgrade_of_mounts.py")
    upgrade = suite(5, *upgrades, "tests/litefs/test_cluster_engine.py")
    programs = "tests/sqlite_programs"
    image = [sys.executable, "images/packaging/qcow2.py"]
    compose = ("compose_failover", "compose_trials", "compose_shapes", "compose_gitea")
    services = sorted(path.stem for path in (ROOT / "vm-tests/services").glob("*.py"))
    everything = (*NODES, "tests")
    table = {
        "nemesis-3": nemesis(12, *series),
        "nemesis-witness": nemesis(12, *series, "--nodes=2"),
        "nemesis-5": nemesis(12, *series, "--nodes=5"),
        "nemesis-litefs": nemesis(12, *series, "--litefs"),
        "nemesis-io-uring": over_io_uring(nemesis(12, *series)),
        "nemesis-write-behind": nemesis(6, "run", chosen, "--write-behind", "--seconds=300"),
        "nemesis-upgrade": beside(PREVIOUS_RELEASE, nemesis(12, *series)),
        "operator": nemesis(6, *operator),
        "operator-witness": nemesis(6, *operator, "--witness"),
        "half-faults": nemesis(10, *half_faults),
        "half-faults-witness": nemesis(10, *half_faults, "--witness"),
        "soak": nemesis(30, "soak", "--seconds=1800"),
        "cluster": pytest(30, "tests/cluster", *(f"--ignore={path}" for path in upgrades)),
        "files": pytest(15, "tests/files"),
        "files-io-uring": over_io_uring(suite(25, "tests/files")),
        "cluster-io-uring": over_io_uring(suite(10, *IO_URING_FAULTS)),
        "differential": suite(15, "tests/differential").after(LITEFS_PY_SEEDS=plans),
        "security": pytest(2, "tests/security"),
        "rounds": pytest(5, "tests/torture"),
        "litefs": suite(15, "tests/litefs").after(LITEFS_PY_ROUNDS="100"),
        "programs": pytest(35, programs, f"--ignore={programs}/test_tcl_files.py"),
        "programs-tcl": suite(35, f"{programs}/test_tcl_files.py"),
        "drivers": suite(20, "tests/drivers"),
        "posix": suite(10, "tests/posix").after([SETUP, "posix"]),
        "applications": suite(15, "tests/applications").after([SETUP, "applications"]),
        "upgrade": beside(
            REFUSED_RELEASE, beside(PREVIOUS_RELEASE, upgrade), name="LITEFS_PY_REFUSED"
        ),
        "backup-year": backup_year(),
        "power": cargo(30, "power_loss", "--show-output", "--ignored"),
        "power-cuts": cargo(15, "power_loss", "--skip=nodes::").after(POWER_LOSS_THOROUGH="1"),
        "model": Part(model_step("--ignored"), MODEL_INPUTS, 20),
        "fuzz": script(25, "tests/scripts/fuzz.py", chosen, inputs=(*PROGRAM, "tests/fuzz")),
        "mutants": script(35, "tests/scripts/mutants.py", inputs=everything),
        "python": python(20, "-m", "integration", "-k", "not test_sdist"),
        "pythons": script(15, "tests/scripts/pythons.py", inputs=("python",)),
        "wheels": wheels(),
        "packages": replace(
            suite(30, "tests/packaging"),
            inputs=(*MACHINES, "flake.nix", "nixos", "tests/packaging"),
        ),
        "nix": nix_sandbox(),
        "release": replace(
            suite(35, "tests/packaging/test_release.py"),
            inputs=(*MACHINES, "python", "tests/packaging"),
        ).after(["make", "release"]),
        "machines": machines(15),
        "machines-debian13": machines(15, "--debian=13"),
        "machines-litefs": machines(15, "--engine=litefs"),
        "upgrade-package": beside(
            PREVIOUS_RELEASE,
            machines(5, "rolling_upgrade"),
            "litefs-py.deb",
            "LITEFS_PY_EARLIER_PACKAGE",
        ),
        "added-compose": machines(20, *compose, before=([SETUP, "applications"],)),
        "added-cases": machines(15, "compose_cases", "proxy", "own_connections"),
        "added-servers": machines(20, "debian_servers", "postgresql"),
        "added-debian": machines(15, *services),
        "added-commands": machines(10, "app_commands", "node_in_compose", "writes"),
        "added-deploys": machines(20, "deploy_faults").after(LITEFS_PY_SEED=str(seed)),
        "added-places": machines(15, "places"),
        "added-tools": machines(10, "app_tools"),
        "added-services": machines(15, "service_shapes", "every_machine_service"),
        "mail": machines(10, "mail"),
        "flake-embedded": machines(35, "--flake"),
        "flake-litefs": machines(30, "--flake", "--engine=litefs"),
        "flake-modules": replace(
            machines(15, "--flake", "module", "module_seed", "apps"),
            inputs=(*MACHINES, "nixos", "tests/packaging/nix"),
        ),
        "flake-site": with_site(10, "13", "--flake"),
        "qemu": machines(25, "appliance", before=(image,)),
        "seeded": machines(35, "seeded", before=(image,)),
        "old-kernel": machines(20, "old_kernel", before=([*image, "--debian=12"],)),
        "site": with_site(10, "12"),
        "hosts-fastapi": replace(machines(5, "fastapi_hosts"), inputs=(*MACHINES, "python")),
        "hosts-wagtail": machines(30, "wagtail_hosts").after(LITEFS_PY_SEED=str(seed)),
        "example": replace(
            machines(15, "example", "example_deploys", "example_hosts"),
            inputs=(*MACHINES, "python"),
        ),
    }
    for number in range(1, 5):
        step = django_step("--part", f"{number}/4")
        table[f"django-{number}"] = shipped(step, (*NODES, "python"), 15)
    for name, first, count in (
        ("simulation", 0, 400 * scale),
        ("witness", WITNESS_SEED, 300 * scale),
    ):
        for number in range(10):
            start = first + (seed * 10 + number) * count % (WITNESS_SEED - count)
            seeds = f"{start}..{start + count}"
            table[f"{name}-{number + 1}"] = cargo(8, "simulation", "--seeds", seeds)
    return table


# Every sample has these parts.
ALWAYS = [
    "simulation-1", "witness-1", "nemesis-3", "nemesis-witness", "operator", "operator-witness", "half-faults",
]  # fmt: skip
