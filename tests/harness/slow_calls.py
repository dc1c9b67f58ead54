"""Delays the system calls of a running daemon, with strace."""

from contextlib import contextmanager, suppress
from pathlib import Path

from harness.processes import LONG, end_process, spawn, wait_for


def thread_named(pid, name):
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            if (task / "comm").read_text().strip() == name:
                return int(task.name)
    raise AssertionError(f"process {pid} has no thread {name}")


@contextmanager
def slow_calls(thread, call, seconds, log, *options):
    """Makes each `call` of the thread return `seconds` late. With the option `-f`, that holds for its whole process."""
    delay = ["-e", f"trace={call}", "-e", f"inject={call}:delay_exit={round(seconds * 1e6)}"]
    tracer = spawn("strace", "--detach-on=execve", "-p", thread, *delay, *options, log=log)
    try:
        wait_for(lambda: "attached" in log.read_text(), LONG, "strace")
        yield
    finally:
        tracer.kill()
        end_process(tracer)
