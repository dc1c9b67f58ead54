"""Lets the kernel offer io_uring to new FUSE mounts. That setting holds for the whole machine.

python3 tests/harness/io_uring.py COMMAND...     runs any tests with it
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PARAMETER = Path("/sys/module/fuse/parameters/enable_uring")


@contextmanager
def offered() -> Iterator[bool]:
    """Yields whether the kernel offers it now."""
    try:
        before = PARAMETER.read_text()
        PARAMETER.write_text("Y")
    except OSError:
        yield False
        return
    try:
        yield True
    finally:
        PARAMETER.write_text(before)


if __name__ == "__main__":
    with offered():
        sys.exit(subprocess.run(sys.argv[1:], check=False).returncode)
