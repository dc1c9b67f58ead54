#!/usr/bin/env python3
"""Runs the parts of `make torture`, and prints their results in one table.

`make torture` runs every part that has not yet passed on this source, so an interrupted run resumes. `make torture
PART=nemesis-3` always runs that part, and PART=django runs all parts with this prefix. Each part takes less than 40
minutes on two cores. The counts of each part are kept in target/torture/parts, and its output in target/test-logs.
The script uses only the standard library, because it runs before anything is installed.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial

from reports import Counts, Result, count_cargo, count_closing_line, count_junit, report
from runner import LOGS, ROOT, Step, pytest_options, run_step
from steps import (
    PYTHON_TOOLS,
    STATIC,
    VENV,
    django_step,
    git_files,
    model_step,
    package_steps,
    python_step,
)

RESULTS = ROOT / "target" / "torture" / "parts"
SHIPPED_PROGRAM = ROOT / "target" / STATIC / "dist" / "litefs-py"
BUILD = ["cargo", "build", "--locked", "--release"]
# The number of simulation seeds, and of those in one part. The seeds with a witness begin later, and take longer.
ALL_SEEDS, SEEDS = 10_000, 1250
WITNESS_SEED, WITNESS_SEEDS = 1_000_000, 625
# The releases that run in one cluster with this version (docs/operate/upgrades.md).
FIRST_RELEASE, PREVIOUS_RELEASE = "af7d2a4", "105d7ca"


def cargo(name: str, *arguments: str, **environment: str) -> Step:
    return Step(
        name, [["cargo", "test", "--locked", "--profile=dev", *arguments]], count_cargo, environment
    )


def with_release_build(step: Step) -> Step:
    """Builds the program first, and makes the step use it. By default, the harness uses the debug build."""
    environment = step.environment | {"LITEFS_PY": str(ROOT / "target/release/litefs-py")}
    return replace(step, commands=[BUILD, *step.commands], environment=environment)


def pytest(name: str, *arguments: str) -> Step:
    command = [str(VENV / "pytest"), "-q", "-ra", *pytest_options(name), *arguments]
    return with_release_build(Step(name, [command], count_junit, {"LITEFS_PY_SLOW": "1"}))


def with_tools(name: str) -> Step:
    """The suite tests/NAME, after the part of setup.sh that installs its programs."""
    step = pytest(name, f"tests/{name}")
    step.commands.insert(0, ["tests/scripts/setup.sh", name])
    return step


def script(name: str, *command: str) -> Step:
    return with_release_build(Step(name, [[sys.executable, *command]], count_closing_line))


def power(name: str, *options: str, **environment: str) -> Step:
    arguments = ["--test", "power_loss", "--", "--show-output", *options]
    return cargo(name, *arguments, **environment)


def beside_earlier(commit: str, step: Step) -> Step:
    """Runs the step with an earlier version, which is built from the project's history."""
    step.commands.insert(0, [sys.executable, "tests/scripts/earlier.py", commit])
    earlier = ROOT / "target" / "earlier" / commit / "target" / "release" / "litefs-py"
    step.environment["LITEFS_PY_EARLIER"] = str(earlier)
    return step


def upgrade(name: str, commit: str) -> Step:
    return beside_earlier(commit, pytest(name, "tests/cluster/test_rolling_upgrade.py"))


def django(number: int) -> Step:
    """Runs a quarter of Django's own tests, with the databases on a mount."""
    return with_release_build(django_step(f"django-{number}", "--part", f"{number}/4"))


def wheels() -> Step:
    """Tests the released wheels, including those for other architectures, and a wheel that is built from the sdist."""
    dist = ROOT / "python" / "dist"
    build = [str(PYTHON_TOOLS / "python"), "tools/wheels.py"]
    folder = "litefs-py/tests/integration"
    step = python_step(
        "wheels", "-m", "integration", f"{folder}/test_wheel.py", f"{folder}/test_sdist.py"
    )
    step.commands[:0] = [build, [*build, "--arch", "aarch64", "--or-skip"]]
    step.environment |= {
        "LITEFS_PY_DIST": str(dist),
        "LITEFS_PY_SLOW": "1",
        "LITEFS_PY_STATIC": str(SHIPPED_PROGRAM),
    }
    return with_release_build(step)


def simulation(name: str, first: int, count: int) -> Step:
    seeds = f"{first}..{first + count}"
    # A seed that passed on other source code proves nothing about this one.
    results = ROOT / "target" / "torture" / f"simulation-{source()[:12]}.jsonl"
    arguments = ["--test", "simulation", "--", "--seeds", seeds, "--results", str(results)]
    return cargo(name, *arguments, "--minutes", "38")


def series(name: str, nodes: int, seeds: str, *options: str) -> Step:
    arguments = ["--nodes", str(nodes), "--seeds", seeds, "--seconds", "450", *options]
    return script(name, "tests/torture/series.py", *arguments)


def litefs(name: str, rounds: int) -> Step:
    """Runs the LiteFS tests, with more rounds under load."""
    step = pytest(name, "tests/litefs")
    step.environment["LITEFS_PY_ROUNDS"] = str(rounds)
    return step


def packages() -> Step:
    """Tests the packages with the release build of the program."""
    static, looked, _ = package_steps("dist")
    looked.commands[:0] = static.commands
    looked.environment["LITEFS_PY"] = str(SHIPPED_PROGRAM)
    return looked


def machines(*options: str) -> Step:
    """Runs the scenarios with the package that the part `packages` has built."""
    return package_steps("dist", *options)[2]


def upgrade_package() -> Step:
    """Upgrades from the package of an earlier commit, node by node under load, and downgrades again."""
    step = machines("rolling_upgrade")
    earlier = ROOT / "target" / "earlier" / "package" / "litefs-py-earlier.deb"
    step.environment["LITEFS_PY_EARLIER_PACKAGE"] = str(earlier)
    step.commands.insert(
        0, [sys.executable, "tests/scripts/earlier.py", FIRST_RELEASE, "--package"]
    )
    return step


def qemu(scenario: str, *image_options: str) -> Step:
    """Builds a disk image, and runs a scenario that boots it."""
    step = machines(scenario)
    asked = [sys.executable, "images/packaging/qcow2.py", "--missing"]
    lacking = subprocess.run(asked, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if lacking:
        step.skip = f"a disk image needs {lacking}"
    step.commands.insert(0, [*asked[:-1], *image_options])
    return step


def added(*scenarios: str) -> Step:
    """Runs scenarios of vm-tests/applications, one of which needs Gitea."""
    step = machines(*scenarios)
    step.commands.insert(0, ["tests/scripts/setup.sh", "applications"])
    return step


def release() -> Step:
    """Makes and checks all downloads. The part `wheels` has built their programs, which takes most of the time."""
    step = pytest("release", "tests/packaging/test_release.py")
    step.commands[0] = ["make", "release"]
    step.environment["LITEFS_PY"] = str(SHIPPED_PROGRAM)
    return step


def site() -> Step:
    """Runs a Django site that is installed from the wheels, on several machines."""
    step = machines("django_site")
    step.environment["LITEFS_PY_SITE"] = str(ROOT / "target" / "site")
    step.commands.insert(0, [sys.executable, "tests/scripts/wheels_for_machines.py"])
    return step


PARTS: dict[str, Callable[[], Step]] = {
    "drivers": lambda: pytest("drivers", "tests/drivers"),
    "posix": lambda: with_tools("posix"),
    "applications": lambda: with_tools("applications"),
    "files": lambda: pytest("files", "tests/files"),
    "cluster": lambda: pytest("cluster", "tests/cluster"),
    "programs-1": lambda: pytest("programs-1", "tests/sqlite_programs", "-k", "mptester"),
    "programs-2": lambda: pytest(
        "programs-2", "tests/sqlite_programs", "-k", "not mptester and not tcl"
    ),
    "programs-tcl": lambda: pytest("programs-tcl", "tests/sqlite_programs/test_tcl_files.py"),
    "nemesis-3": lambda: series("nemesis-3", 3, "1-4"),
    "nemesis-5": lambda: series("nemesis-5", 5, "1-4"),
    "nemesis-witness": lambda: series("nemesis-witness", 2, "1-4"),
    "nemesis-flat": lambda: script(
        "nemesis-flat", "tests/torture/run.py", "--flat", "--seed=1", "--seconds=300"
    ),
    "nemesis-versions": lambda: beside_earlier(
        FIRST_RELEASE, series("nemesis-versions", 3, "11-12")
    ),
    "nemesis-previous": lambda: beside_earlier(
        PREVIOUS_RELEASE, series("nemesis-previous", 3, "13-14")
    ),
    "nemesis-litefs": lambda: series("nemesis-litefs", 3, "1-4", "--litefs"),
    "operator": lambda: script("operator", "tests/torture/operator_run.py", "--rounds=4"),
    "operator-witness": lambda: script(
        "operator-witness", "tests/torture/operator_run.py", "--witness", "--rounds=4"
    ),
    "half-faults": lambda: script("half-faults", "tests/torture/half_faults.py", "--minutes=30"),
    "half-faults-witness": lambda: script(
        "half-faults-witness", "tests/torture/half_faults.py", "--witness", "--minutes=30"
    ),
    "litefs": lambda: litefs("litefs", 100),
    "power": lambda: power("power", "--ignored"),
    "power-cuts": lambda: power("power-cuts", "--skip", "nodes::", POWER_LOSS_THOROUGH="1"),
    "model": lambda: model_step("model", "--ignored"),
    "upgrade": lambda: upgrade("upgrade", FIRST_RELEASE),
    "upgrade-previous": lambda: upgrade("upgrade-previous", PREVIOUS_RELEASE),
    "fuzz": lambda: script("fuzz", "tests/scripts/fuzz.py"),
    "soak": lambda: script("soak", "tests/torture/soak.py", "--seconds", "1800"),
    "wheels": wheels,
    "release": release,
    "pythons": lambda: script("pythons", "tests/scripts/pythons.py"),
    "packages": packages,
    "machines": machines,
    "machines-debian13": lambda: machines("--debian", "13"),
    "upgrade-package": upgrade_package,
    "machines-litefs": lambda: machines("--engine", "litefs"),
    "added-compose": lambda: added(
        "compose_failover", "compose_trials", "compose_shapes", "compose_gitea"
    ),
    "added-commands": lambda: machines("app_commands", "node_in_compose"),
    "added-services": lambda: machines("service_shapes"),
    "qemu": lambda: qemu("appliance"),
    "seeded": lambda: qemu("seeded"),
    "old-kernel": lambda: qemu("old_kernel", "--debian", "12"),
    "site": site,
    "mutants-1": lambda: script("mutants-1", "tests/scripts/mutants.py", "--part", "1/2"),
    "mutants-2": lambda: script("mutants-2", "tests/scripts/mutants.py", "--part", "2/2"),
}
for prefix, first, count in (("simulation", 0, SEEDS), ("witness", WITNESS_SEED, WITNESS_SEEDS)):
    for number in range(ALL_SEEDS // count):
        name = f"{prefix}-{number + 1}"
        PARTS[name] = partial(simulation, name, first + number * count, count)
PARTS |= {f"django-{n + 1}": lambda n=n: django(n + 1) for n in range(4)}


def source() -> str:
    """Identifies the source that the results belong to: every file of the tree except the documentation."""
    digest = hashlib.sha256()
    for name in sorted(git_files()):
        path = ROOT / name
        if path.is_file() and not name.endswith(".md"):
            digest.update(name.encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


def kept(part: str, now: str) -> Result | None:
    """Returns the saved counts of a part, if it has passed on this source."""
    try:
        stored = json.loads((RESULTS / f"{part}.json").read_text())
    except (OSError, json.JSONDecodeError):
        return None
    if stored["source"] != now or stored["counts"]["failed"]:
        return None
    return Result(part, Counts(**stored["counts"]), stored["seconds"], stored["cpu_seconds"])


def run_part(part: str, now: str) -> Result:
    print(f"{part:<16} …", flush=True)
    result = run_step(replace(PARTS[part](), name=part))
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / f"{part}.json").write_text(json.dumps({"source": now, **asdict(result)}))
    return result


def main() -> int:
    wanted = []
    for word in sys.argv[1:]:
        found = [part for part in PARTS if part == word or part.startswith(f"{word}-")]
        if not found:
            sys.exit(f"there is no part {word!r}; parts: {', '.join(PARTS)}")
        # An exact name wins over a prefix, so `cluster` does not select `cluster-1`.
        wanted += [word] if word in found else found
    LOGS.mkdir(parents=True, exist_ok=True)
    now = source()
    results = []
    for part in wanted or PARTS:
        before = None if wanted else kept(part, now)
        if before:
            print(f"{part:<16} passed before on this source", flush=True)
        results.append(before or run_part(part, now))
    return report(results)


if __name__ == "__main__":
    sys.exit(main())
