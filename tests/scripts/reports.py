"""Reads what a step of the tests did from its log or its JUnit report, and prints the final table."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ElementTree
from dataclasses import dataclass, field
from pathlib import Path

from skips import SKIPS_FILE, AllowedSkips


@dataclass
class Counts:
    """The test counts of a step. A lint counts as one test."""

    passed: int = 0
    failed: int = 0
    skipped: int = 0
    # (test, reason) of what was skipped, and (test, message) of what failed.
    skips: list[tuple[str, str]] = field(default_factory=list)
    failures: list[tuple[str, str]] = field(default_factory=list)
    # (test, seconds, processor seconds or None), where the test runner reports them.
    times: list[tuple[str, float, float | None]] = field(default_factory=list)


@dataclass
class Result:
    name: str
    counts: Counts
    seconds: float = 0.0
    cpu_seconds: float = 0.0


def count_one(_log: Path) -> Counts:
    """For a step whose only result is its exit code."""
    return Counts(passed=1)


def count_nothing(_log: Path) -> Counts:
    """For a step that only builds or installs."""
    return Counts()


def printed_skips(text: str) -> list[tuple[str, str]]:
    return re.findall(r"^SKIPPED (.+?): (.+)$", text, re.MULTILINE)


def printed_failures(text: str) -> list[tuple[str, str]]:
    return re.findall(r"^FAILED (.+?): (.+)$", text, re.MULTILINE)


def count_cargo(log: Path) -> Counts:
    """For `cargo test`, which ends each test program with a line `test result:`."""
    text = log.read_text(errors="replace")
    counts = Counts(skips=printed_skips(text), failures=printed_failures(text))
    results = r"^test result: \S+ (\d+) passed; (\d+) failed;"
    for passed, failed in re.findall(results, text, re.MULTILINE):
        counts.passed += int(passed)
        counts.failed += int(failed)
    ignored = re.findall(r"^test (.+?) \.\.\. ignored", text, re.MULTILINE)
    counts.skips += [(name, "ignored") for name in ignored]
    counts.skipped = len(counts.skips)
    for name in re.findall(r"^test (.+?) \.\.\. FAILED$", text, re.MULTILINE):
        output = text.partition(f"---- {name} stdout ----\n")[2].partition("\n---- ")[0]
        panic = re.search(r"panicked at (.+\n.*)", output)
        counts.failures.append((name, panic[1] if panic else "its log has no panic"))
    return counts


def count_junit(log: Path) -> Counts:
    """For pytest, which writes its report beside the log."""
    counts = Counts()
    report = log.with_suffix(".xml")
    for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
        name = f"{case.get('classname')}::{case.get('name')}"
        skipped = case.find("skipped")
        problems = [*case.findall("failure"), *case.findall("error")]
        if problems:
            counts.failed += 1
            counts.failures.append((name, problems[0].get("message") or problems[0].text or ""))
        elif skipped is not None:
            counts.skipped += 1
            counts.skips.append((name, skipped.get("message", "")))
        else:
            counts.passed += 1
        cpu = case.find("properties/property[@name='cpu_seconds']")
        cpu_seconds = None if cpu is None else float(cpu.get("value", 0))
        counts.times.append((name, float(case.get("time", 0)), cpu_seconds))
    return counts


def count_nextest(log: Path) -> Counts:
    """Its JUnit report leaves out the tests with `#[ignore]`. Its log names them."""
    counts = count_junit(log)
    ignored = re.findall(r"^ +SKIP \[.* (\S+)$", log.read_text(errors="replace"), re.MULTILINE)
    counts.skips += [(name, "ignored") for name in ignored]
    counts.skipped += len(ignored)
    return counts


def count_closing_line(log: Path) -> Counts:
    """For a script that ends with `N passed, N failed, N skipped` itself."""
    text = log.read_text(errors="replace")
    closing = re.findall(r"^(\d+) passed, (\d+) failed, (\d+) skipped$", text, re.MULTILINE)
    counts = Counts(*map(int, closing[-1])) if closing else Counts()
    counts.skips = printed_skips(text)
    counts.failures = printed_failures(text)
    return counts


def fail_unlisted_skips(step: str, counts: Counts, allowed: AllowedSkips) -> None:
    """Turns each skip that the list does not name into a failure."""
    if counts.skipped and not counts.skips:
        counts.skips.append((step, f"{counts.skipped} tests were skipped without a reason"))
    for name, reason in [skip for skip in counts.skips if not allowed.has(*skip)]:
        counts.skips.remove((name, reason))
        counts.skipped -= 1
        counts.failed += 1
        counts.failures.append((name, f"skipped, and {SKIPS_FILE} does not allow it: {reason}"))


def write_times(results: list[Result], path: Path) -> None:
    """One line for each test, the slowest first."""
    rows = [(result.name, *row) for result in results for row in result.counts.times]
    lines = ["seconds\tcpu_seconds\tstep\ttest"]
    for step, test, seconds, cpu_seconds in sorted(rows, key=lambda row: -row[2]):
        lines.append(f"{seconds:.2f}\t{'' if cpu_seconds is None else cpu_seconds}\t{step}\t{test}")
    path.write_text("\n".join(lines) + "\n")


def report(results: list[Result]) -> int:
    """Prints the table with the dearest steps first, the skips, the failures and the closing line. Returns the exit code."""
    columns = "{:<16} {:>7} {:>7} {:>8} {:>8} {:>12}"
    print("\n" + columns.format("step", "passed", "failed", "skipped", "seconds", "cpu seconds"))
    for result in sorted(results, key=lambda result: -result.cpu_seconds):
        counts, times = result.counts, (round(result.seconds), round(result.cpu_seconds))
        print(columns.format(result.name, counts.passed, counts.failed, counts.skipped, *times))
    every = [result.counts for result in results]
    by_reason: dict[str, list[str]] = {}
    for name, reason in (skip for counts in every for skip in counts.skips):
        by_reason.setdefault(reason, []).append(name)
    for reason, names in by_reason.items():
        more = f" and {len(names) - 1} more" if names[1:] else ""
        print(f"skipped  {names[0]}{more}: {reason}")
    for name, message in (failure for counts in every for failure in counts.failures):
        print(f"failed   {name}: {' '.join(message.split())[:400]}")
    passed, failed, skipped = (
        sum(getattr(counts, what) for counts in every) for what in ("passed", "failed", "skipped")
    )
    print(f"\n{passed} passed, {failed} failed, {skipped} skipped")
    return 1 if failed else 0
