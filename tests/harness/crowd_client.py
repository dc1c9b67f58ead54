"""Many processes, each with a connection to one database that has a table `t(a)`.

    crowd_client.py DATABASE COUNT

It prints a line when all are connected. Then each line of its input is a task for all of them at once:

    insert          insert one row
    write SECONDS   insert rows for so long
    read COUNT      run so many read transactions

When all have done it, it prints how many statements they have run, and the seconds. They end with it.
"""

import ctypes
import os
import signal
import sqlite3
import sys
import time
import traceback

BUSY_SECONDS = 3600
# A task and an answer have this length, so that each process reads exactly one from a pipe.
MESSAGE_BYTES = 32


def perform(connection: sqlite3.Connection, kind: str, amount: str = "0") -> int:
    if kind == "read":
        for _ in range(int(amount)):
            connection.execute("SELECT max(rowid) FROM t").fetchall()
        return int(amount)
    end, rows = time.monotonic() + float(amount), 0
    while rows == 0 or time.monotonic() < end:
        connection.execute("INSERT INTO t VALUES (1)")
        rows += 1
    return rows


def send(pipe: int, text: str, copies: int = 1) -> None:
    os.write(pipe, text.encode().ljust(MESSAGE_BYTES) * copies)


def member(database: str, tasks: list[int], answers: int) -> None:
    """The tasks come through two pipes in turn, so that a fast process cannot take one twice."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    connection = sqlite3.connect(database, timeout=BUSY_SECONDS, isolation_level=None)
    task = "read 1"
    while task:
        send(answers, str(perform(connection, *task.split())))
        task = os.read(tasks[0], MESSAGE_BYTES).decode()
        tasks.reverse()


def main(database: str, count: int) -> None:
    pipes, (answers, to_answers) = [os.pipe(), os.pipe()], os.pipe()
    for _ in range(count):
        if os.fork() == 0:
            try:
                for _, to_tasks in pipes:
                    os.close(to_tasks)
                member(database, [tasks for tasks, _ in pipes], to_answers)
            except Exception:
                traceback.print_exc()
                send(to_answers, "failed")
            os._exit(0)
        int(os.read(answers, MESSAGE_BYTES))
    print(count, 0, flush=True)
    for number, task in enumerate(sys.stdin):
        began = time.monotonic()
        send(pipes[number % 2][1], task, count)
        statements = sum(int(os.read(answers, MESSAGE_BYTES)) for _ in range(count))
        print(statements, time.monotonic() - began, flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
