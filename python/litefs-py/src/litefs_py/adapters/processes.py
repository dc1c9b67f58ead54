"""Child processes that do not outlive their parent."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import IO

_PR_SET_PDEATHSIG = 1

# The service manager sets these variables for its direct child only.
_PRIVATE = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


def spawn(
    command: Sequence[str | Path], output: IO[bytes] | int, path: Path | None = None
) -> subprocess.Popen[bytes]:
    """Starts a program that gets SIGTERM when the calling thread ends. `path` is prepended to PATH.

    It runs in its own process group, so that Ctrl-C reaches only the parent, which then stops it cleanly.
    """
    environment = {key: value for key, value in os.environ.items() if key not in _PRIVATE}
    if path is not None:
        environment["PATH"] = f"{path}:{environment.get('PATH', os.defpath)}"
    # The function is looked up before the fork, because the child must not wait for the dynamic loader's lock.
    prctl = ctypes.CDLL(None).prctl
    return subprocess.Popen(
        [str(part) for part in command],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        env=environment,
        start_new_session=True,
        preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGTERM),
    )


def _stat_fields(pid: int) -> list[str]:
    """Returns the fields of proc_pid_stat(5) from 3 (state) on, or none if the process has ended."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return []
    fields = text.rpartition(")")[2].split()
    return [] if fields[0] in "ZX" else fields


def start_time(pid: int) -> str | None:
    """Returns when a process began, which tells it from a later one with the same ID, or None if it has ended."""
    fields = _stat_fields(pid)
    return fields[19] if fields else None


def is_running(pid: int) -> bool:
    """Whether a process has neither ended nor been stopped by a signal."""
    fields = _stat_fields(pid)
    return bool(fields) and fields[0] not in "Tt"


def child_of(pid: int) -> int | None:
    """Returns a child of a process's main thread that has not ended, or None (proc_tid_children(5))."""
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:
        return None
    return next((child for child in map(int, children) if _stat_fields(child)), None)


def stop(process: subprocess.Popen[bytes], grace: float) -> int:
    """Sends SIGTERM, and SIGKILL to the process group after `grace` seconds. Returns the exit code."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(grace)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
    return process.wait(30)
