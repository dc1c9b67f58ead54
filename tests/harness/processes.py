"""Processes and deadlines.

The tests' own process never touches a mount, because a hanging daemon would hang it too, beyond any time limit.
Other processes do, and every wait for them has a deadline. A missed deadline raises `Hung`, and counts as a broken
promise (bounded-answer) rather than a slow machine.
"""

import ctypes
import itertools
import os
import random
import signal
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

# No operation may take this many seconds.
LONG = 30.0
# Deadlines are written for a machine that runs one test at a time, and are multiplied by this. `make test` and
# `make verify` set it, because they run several. A test that passes is not slower for it.
TIMEOUT_FACTOR = float(os.environ.get("LITEFS_PY_TIMEOUT_FACTOR", "1"))
# The seconds between two polls.
PAUSE_MIN, PAUSE_MAX = 0.01, 0.01 * min(TIMEOUT_FACTOR, 4) ** 2
# These lie below the ports of `litefs-py dev`, and below those that the kernel gives to outgoing connections.
PORTS = itertools.cycle(random.sample(range(10_000, 15_000), 5_000))


class Hung(Exception):
    """A process on the mount gave no answer in time (bounded-answer)."""


def wait_until(condition, seconds, pause=None):
    """Polls `condition`, and returns its first true result, or its last result at the deadline.

    Where tests share the processors, the pause grows with the wait. A benchmark runs alone, and keeps the shortest."""
    began = time.monotonic()
    while not (result := condition()) and (waited := time.monotonic() - began) <= seconds:
        time.sleep(pause or min(max(waited / 4, PAUSE_MIN), PAUSE_MAX))
    return result


def wait_for(condition, deadline=10.0, what=""):
    """Polls `condition`, and returns its first true result. Fails at the deadline."""
    if result := wait_until(condition, deadline * TIMEOUT_FACTOR):
        return result
    raise AssertionError(f"not within {deadline} s: {what or condition.__doc__ or condition}")


def die_with_parent(how=signal.SIGTERM):
    """Makes the calling child process get this signal when its parent ends (PR_SET_PDEATHSIG)."""
    ctypes.CDLL(None).prctl(1, how)


def run(*command, deadline=LONG, check=True, **options):
    """Runs a program that may touch the mount. Never waits for it beyond the deadline, even if the
    kernel holds it."""
    process = subprocess.Popen(
        [str(part) for part in command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        **options,
    )
    try:
        out, err = process.communicate(timeout=deadline * TIMEOUT_FACTOR)
    except subprocess.TimeoutExpired:
        process.kill()
        raise Hung(f"{command} gave no answer in {deadline} s") from None
    except BaseException:
        # Nothing that holds the mount may outlive a test that is interrupted here.
        process.kill()
        raise
    if check and process.returncode:
        raise AssertionError(f"{command} ended with {process.returncode}: {out}{err}")
    return subprocess.CompletedProcess(command, process.returncode, out, err)


def spawn(*command, log, **options):
    """Starts a program in the background, and appends its output to the file `log`."""
    with open(log, "a") as output:
        return subprocess.Popen(
            [str(part) for part in command],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            **{"preexec_fn": die_with_parent, **options},
        )


def complete_lines(log):
    """The text of a log without a line that is being written. A reader can see half of a write that crosses a page boundary."""
    text = log.read_text(errors="replace")
    return text[: text.rfind("\n") + 1]


def end_process(process, deadline=LONG):
    """Waits until the process has ended, and returns its exit code."""
    try:
        return process.wait(deadline * TIMEOUT_FACTOR)
    except subprocess.TimeoutExpired:
        process.kill()
        raise Hung(f"process {process.pid} does not end: it waits for the mount") from None


def stat_of(pid):
    """The fields of proc_pid_stat(5) from `state` on. The list is empty if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return []


def pause_process(pid):
    """Sends SIGSTOP to each thread. kill(2) reaches only one, and the others run on until that one gets a processor."""
    tgkill = ctypes.CDLL(None).tgkill
    for thread in os.listdir(f"/proc/{pid}/task"):
        tgkill(pid, int(thread), signal.SIGSTOP)


def is_alive(pid):
    """A zombie counts as ended."""
    return stat_of(pid)[:1] not in ([], ["Z"])


def count_threads(pid):
    """The main thread is a zombie as soon as it has ended, while the others may still be ending."""
    # A listing of /proc/PID/task can end early while threads exit. This is `num_threads`.
    return sum(map(int, stat_of(pid)[17:18]))


def children(pid):
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for path in lists for child in path.read_text().split()]


def helper_of(node):
    """Returns a list, which is empty if the helper has ended."""
    while True:
        # A thread may end while its children are read.
        with suppress(FileNotFoundError, ProcessLookupError):
            return children(node.pid)


def cpu_seconds(pid):
    """Processor time that a process has used so far: `utime` and `stime`."""
    fields = stat_of(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def cpu_seconds_of_tree(pid):
    """Processor time that a process and all its descendants have used so far, including those that have ended."""
    seconds = sum(map(int, stat_of(pid)[11:15])) / os.sysconf("SC_CLK_TCK")
    with suppress(FileNotFoundError, ProcessLookupError):
        seconds += sum(map(cpu_seconds_of_tree, children(pid)))
    return seconds


def processes_of(directory):
    """Finds the pid and command line of each process that has a path of this directory in its command line."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        try:
            line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if f"{directory}" in line and is_alive(int(entry.name)):
            found.append((int(entry.name), line.strip()))
    return found


def mounts_below(directory):
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    points = [line.split()[4].replace("\\040", " ") for line in lines]
    return [point for point in points if point.startswith(f"{directory}/")]


def unmount_below(directory):
    """Removes by force the mounts that a dead daemon has left."""
    for path in reversed(mounts_below(directory)):
        subprocess.run(["umount", "-l", path], check=False, timeout=30)


def free_port():
    """Returns a free port that no recent call has returned, because its user may not listen yet, or may be stopped."""
    for port in PORTS:
        with socket.socket() as one:
            try:
                one.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
