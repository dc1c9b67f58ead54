"""A mount that reads no more requests, while the rest of its daemon runs."""

import ctypes
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# linux/ptrace.h, and __WALL of linux/wait.h
DETACH, SEIZE, INTERRUPT, ALL_THREADS = 17, 0x4206, 0x4207, 0x40000000


def ptrace(request: int, thread: int) -> None:
    if ctypes.CDLL(None, use_errno=True).ptrace(request, thread, None, None):
        raise OSError(ctypes.get_errno(), f"ptrace of thread {thread}")


@contextmanager
def stuck_mount(daemon_pid: int) -> Iterator[None]:
    """Stops the daemon's FUSE workers during the block. A signal could only stop the whole process."""
    names = Path(f"/proc/{daemon_pid}/task").glob("*/comm")
    workers = [int(name.parent.name) for name in names if is_worker(name)]
    assert workers
    for worker in workers:
        ptrace(SEIZE, worker)
        ptrace(INTERRUPT, worker)
        os.waitpid(worker, ALL_THREADS)
    try:
        yield
    finally:
        for worker in workers:
            ptrace(DETACH, worker)


def is_worker(name: Path) -> bool:
    try:
        return bool(re.fullmatch(r"fuse-(core-)?\d+\n", name.read_text()))
    except OSError:
        # The thread has ended.
        return False
