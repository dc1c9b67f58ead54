#!/usr/bin/env python3
"""Runs either the Rust tests that anybody can run, or those that need root. Each test has a process of its own.

    tests/scripts/rust_tests.py unprivileged --lib --bins     the other arguments go to cargo test
    tests/scripts/rust_tests.py privileged --lib --bins

Cargo starts each test program through this script, which selects the tests. With `--exclude`, cargo would give the
dependencies other features and compile them again. The script needs nothing but cargo and the standard library.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial

# For each crate that has them, the modules with the unit tests that need root.
PRIVILEGED = {
    # They mount, or give files to other users.
    "litefs-py-guard": ("usual_paths::tests::", "survey::tests::", "parents::tests::"),
    # They mount, and call the sqlite3 shell.
    "litefs-py-mount": ("tests::",),
    # They make a btrfs on a loop device.
    "litefs-py-store": ("tests::space::",),
}
KINDS = ("unprivileged", "privileged")

# So many tests run at the same time.
PROCESSES = 3
# A test that runs for so many seconds is considered hung.
DEADLINE = 600


def kind_of(crate: str, test: str) -> str:
    is_privileged = crate in PRIVILEGED and test.startswith(PRIVILEGED[crate])
    return "privileged" if is_privileged else "unprivileged"


def run_test(program: str, test: str) -> bool:
    """Whether it passed. Its output is printed in one piece, in the format of `cargo test`."""
    # A pipe would stay open for as long as any process that the test has left behind.
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        command = [program, "--exact", test]
        try:
            code = subprocess.run(
                command, stdout=output, stderr=output, timeout=DEADLINE
            ).returncode
        except subprocess.TimeoutExpired:
            code = None
        output.seek(0)
        text = output.read()
    if code != 0 and "\ntest result: FAILED" not in text:
        reason = f"ended with code {code}" if code else f"did not end within {DEADLINE} s"
        text = f"{text}\nIt {reason}.\ntest {test} ... FAILED\ntest result: FAILED. 0 passed; 1 failed;\n"
    print(text, end="", flush=True)
    return code == 0


def run_program(kind: str, program: str) -> int:
    listed = subprocess.check_output([program, "--list", "--format=terse"], text=True)
    tests = re.findall(r"^(.+): test$", listed, re.MULTILINE)
    tests = [test for test in tests if kind_of(os.environ["CARGO_PKG_NAME"], test) == kind]
    with ThreadPoolExecutor(PROCESSES) as threads:
        passed = list(threads.map(partial(run_test, program), tests))
    return 0 if all(passed) else 1


def main() -> int:
    match sys.argv[1:]:
        case ["--run", kind, program]:
            return run_program(kind, program)
        case [kind, *arguments] if kind in KINDS:
            runner = [sys.executable, os.path.abspath(__file__), "--run", kind]
            setting = f"target.'cfg(all())'.runner={json.dumps(runner, ensure_ascii=False)}"
            return subprocess.call(
                ["cargo", "test", "--config", setting, "--no-fail-fast", *arguments]
            )
        case _:
            sys.exit(f"usage: {sys.argv[0]} {'|'.join(KINDS)} [ARGUMENT OF CARGO TEST...]")


if __name__ == "__main__":
    sys.exit(main())
