#!/usr/bin/env python3
"""Applies each patch of tests/mutants, which breaks the code on purpose, and checks that the named test notices.

    tests/scripts/mutants.py                all of them
    tests/scripts/mutants.py no-lost-ack    that of a promise

A mutant is caught if its test passes on the code as it is, and fails on an assertion with the patch. The script works in
a copy of the tree, and keeps the output of each test in target/mutants. It uses only the standard library.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from runner import ROOT, git_files

PATCHES = ROOT / "tests" / "mutants"
PLACE = ROOT / "target" / "mutants"
TREE = PLACE / "tree"
JUNIT = PLACE / "junit.xml"
TEST_SECONDS_MAX = 600
BUILD_SECONDS_MAX = 1800
PYTHON_SUITES = {"cluster", "files"}
# How pytest reports `assert` and `pytest.raises`. The harness raises the last two if a statement that has to succeed
# fails, or if a mount misses the deadline of bounded-answer.
ASSERTION = re.compile(r"(assert|AssertionError|Failed|harness\.\w+\.(SqlError|Hung))\b")


class Outcome(enum.Enum):
    PASSED = "passes"
    ASSERTION = "fails on an assertion"
    SKIPPED = "is skipped"
    NOTHING_RAN = "matches no test"
    OTHER = "fails, but not on an assertion"
    TIMEOUT = "does not end"
    NO_BUILD = "does not compile"


@dataclass(frozen=True)
class Mutant:
    """A patch and the fields of its header, which tests/mutants/README.md describes."""

    patch: Path
    keeps: str
    what: str
    test: str

    @classmethod
    def read(cls, patch: Path) -> Mutant:
        header = patch.read_text().partition("\n--- ")[0]
        fields = dict(re.findall(r"^(\w+): *(.+)$", header, re.MULTILINE))
        if missing := {"keeps", "what", "test"} - fields.keys():
            sys.exit(f"{patch}: its first lines do not say {', '.join(sorted(missing))}")
        return cls(patch, fields["keeps"], fields["what"], fields["test"])

    def __str__(self) -> str:
        return f"{self.name} ({self.keeps}): {self.what} [{self.test}]"

    @property
    def name(self) -> str:
        return self.patch.stem

    @property
    def target(self) -> str:
        return self.test.split()[0]

    @property
    def filters(self) -> list[str]:
        prefix = f"tests/{self.target}/" if self.target in PYTHON_SUITES else ""
        return [prefix + word for word in self.test.split()[1:]]

    def patched_files(self) -> list[str]:
        return re.findall(r"^--- a/(\S+)", self.patch.read_text(), re.MULTILINE)

    def apply(self, tree: Path, *options: str) -> bool:
        command = ["patch", "-p1", "-F2", "--force", "--no-backup-if-mismatch", "--reject-file=-"]
        command += [f"--directory={tree}", f"--input={self.patch}", *options]
        return subprocess.run(command, capture_output=True).returncode == 0


def all_mutants() -> list[Mutant]:
    """Those of one test program are neighbours, so that little is compiled between them."""
    return sorted(map(Mutant.read, PATCHES.glob("*.patch")), key=lambda one: (one.test, one.name))


# Judging


def outcome_of_cargo(output: str) -> Outcome:
    """A panic is how a Rust test asserts. A program that crashes prints no result."""
    results = re.findall(r"^test result: \w+\. (\d+) passed; (\d+) failed", output, re.MULTILINE)
    if not results:
        return Outcome.OTHER
    if any(int(failed) for _, failed in results):
        return Outcome.ASSERTION
    return Outcome.PASSED if any(int(passed) for passed, _ in results) else Outcome.NOTHING_RAN


def outcome_of_pytest(junit: Path) -> Outcome:
    """A `failure` comes from the test's body, and an `error` from a fixture or an import."""
    if not junit.exists():
        return Outcome.OTHER
    report = ElementTree.parse(junit)
    failures = [failure.get("message", "") for failure in report.iter("failure")]
    if any(map(ASSERTION.match, failures)):
        return Outcome.ASSERTION
    if failures or report.find(".//error") is not None:
        return Outcome.OTHER
    if report.find(".//skipped") is not None:
        return Outcome.SKIPPED
    return Outcome.NOTHING_RAN if report.find(".//testcase") is None else Outcome.PASSED


def verdict(unbroken: Outcome, broken: Outcome | None) -> tuple[str, str]:
    """Returns the mutant's column in the closing line, and the reason. `broken` is None if the patch was not tried."""
    if unbroken is not Outcome.PASSED:
        column = "skipped" if unbroken is Outcome.SKIPPED else "failed"
        return column, f"without the mutant, its test {unbroken.value}"
    if broken is None:
        return "failed", "the patch does not apply"
    return "passed" if broken is Outcome.ASSERTION else "failed", f"its test {broken.value}"


# Running


def cargo_test(target: str) -> list[str]:
    if target == "model":
        which = ["--profile=model", "--package=litefs-py-model", "--test=holds", "--test=pending"]
    elif target.startswith("src/"):
        which = [f"--package=litefs-py-{Path(target).name}", "--lib"]
    else:
        # The test `dev` builds the program with the same dependencies as all other tests.
        which = ["--test=dev"]
    return ["cargo", "test", "--locked", *which]


def run(command: list[str], seconds: float, log: Path) -> int | None:
    """Returns the exit code, or None at the deadline. The mounts of a broken daemon end with the namespace."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary, log.open("w") as out:
        environment = os.environ | {
            "CARGO_TARGET_DIR": str(PLACE / "target"),
            "CARGO_TERM_COLOR": "never",
            "LITEFS_PY": str(PLACE / "target/debug/litefs-py"),
            "TMPDIR": temporary,
        }
        streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
        process = subprocess.Popen(
            command, cwd=TREE, env=environment, start_new_session=True, **streams
        )
        try:
            return process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        finally:
            # Like Ctrl-C, this lets the test clean up.
            process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def run_test(mutant: Mutant, log: Path) -> Outcome:
    """Builds and runs the mutant's test on the copy as it is now."""
    if run([*cargo_test(mutant.target), "--no-run"], BUILD_SECONDS_MAX, log) != 0:
        return Outcome.NO_BUILD
    is_python = mutant.target in PYTHON_SUITES
    pytest = [str(ROOT / ".venv/bin/pytest"), "-q", "-x", f"--junitxml={JUNIT}"]
    program = pytest if is_python else [*cargo_test(mutant.target), "--"]
    JUNIT.unlink(missing_ok=True)
    if run(["tests/scripts/isolated", *program, *mutant.filters], TEST_SECONDS_MAX, log) is None:
        return Outcome.TIMEOUT
    return outcome_of_pytest(JUNIT) if is_python else outcome_of_cargo(log.read_text("latin-1"))


def run_broken(mutant: Mutant) -> Outcome | None:
    originals = {TREE / name: (TREE / name).read_bytes() for name in mutant.patched_files()}
    log = PLACE / f"{mutant.name}.log"
    try:
        outcome = run_test(mutant, log) if mutant.apply(TREE) else None
        # A busy machine can fail a test of several nodes, so such a test has to fail twice.
        is_repeated = outcome is Outcome.ASSERTION and mutant.target in PYTHON_SUITES
        return run_test(mutant, log) if is_repeated else outcome
    finally:
        for path, content in originals.items():
            path.write_bytes(content)


def copy_tree() -> None:
    """Changed files get the current time, and the others keep theirs, because cargo compares modification times."""
    copies = {TREE / name: ROOT / name for name in git_files() if (ROOT / name).is_file()}
    for copy, source in copies.items():
        if not copy.is_file() or copy.read_bytes() != source.read_bytes():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
    for path in list(TREE.rglob("*")):
        if path.is_file() and path not in copies:
            path.unlink()


def copy_dependencies() -> None:
    """Copies the dependencies that are already built."""
    built, here = ROOT / "target/debug/build", PLACE / "target/debug/build"
    if built.is_dir() and not here.exists():
        shutil.copytree(built, here, symlinks=True, ignore=shutil.ignore_patterns("litefs-py*"))


def try_all(mutants: list[Mutant]) -> Counter[str]:
    """All unbroken tests run first, because they share one build."""
    by_test = {mutant.test: mutant for mutant in mutants}
    unbroken = {
        test: run_test(mutant, PLACE / f"{mutant.name}.unbroken.log")
        for test, mutant in by_test.items()
    }
    counts: Counter[str] = Counter()
    for mutant in mutants:
        broken = run_broken(mutant) if unbroken[mutant.test] is Outcome.PASSED else None
        column, reason = verdict(unbroken[mutant.test], broken)
        counts[column] += 1
        word = {"passed": "caught", "failed": "NOT CAUGHT", "skipped": "SKIPPED"}[column]
        print(f"{word} {mutant.name}: {reason} [{mutant.test}]", flush=True)
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("promises", nargs="*", choices=[one.keeps for one in all_mutants()])
    parser.add_argument("--list", action="store_true", help="lists them, and runs nothing")
    options = parser.parse_args()
    mutants = [one for one in all_mutants() if one.keeps in (options.promises or [one.keeps])]
    if options.list:
        print(*mutants, sep="\n")
        return 0
    # However this script is stopped, even as a background job, its children must end.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    PLACE.mkdir(parents=True, exist_ok=True)
    copy_dependencies()
    copy_tree()
    counts = try_all(mutants)
    print(f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
