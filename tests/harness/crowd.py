"""Many processes with a connection to one database. crowd_client.py has their tasks."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from harness.processes import LONG, TIMEOUT_FACTOR, Hung, die_with_parent, end_process

CLIENT = [sys.executable, "-IS", Path(__file__).with_name("crowd_client.py")]
SCHEMA = ("PRAGMA journal_mode = wal", "CREATE TABLE t(a)")


class Done(NamedTuple):
    statements: int
    seconds: float


class Crowd:
    def __init__(self, database: str | Path, count: int) -> None:
        self.process = subprocess.Popen(
            [*CLIENT, str(database), str(count)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            preexec_fn=die_with_parent,
        )

    def start(self, task: str) -> None:
        print(task, file=self.process.stdin, flush=True)

    def finish(self, deadline: float = LONG) -> Done:
        if not select.select([self.process.stdout], [], [], deadline * TIMEOUT_FACTOR)[0]:
            raise Hung(f"the processes have not all finished in {deadline} s")
        line = self.process.stdout.readline()
        assert line, "a process has failed"
        statements, seconds = line.split()
        return Done(int(statements), float(seconds))

    def run(self, task: str, deadline: float = LONG) -> Done:
        self.start(task)
        return self.finish(deadline)

    def kill(self) -> None:
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            end_process(self.process)


@contextmanager
def connected(database: str | Path, count: int) -> Iterator[Crowd]:
    crowd = Crowd(database, count)
    with crowd.process:
        try:
            crowd.finish(LONG + count / 10)
            yield crowd
        finally:
            crowd.kill()
