"""Four connections that write and read on one node until standard input ends: group_worker.py MOUNT API DATABASE SEED

Prints one line for each row whose outcome it has learned: `acknowledged`, `failed` or `seen`, and the row's name.
"""

import os
import random
import sqlite3
import sys
import threading
from contextlib import suppress
from itertools import count

from litefs_py import CommitOutcomeUnknown, Mount, connect

NEWEST = "SELECT name FROM t ORDER BY id DESC LIMIT 3"
mount, api, database, seed = sys.argv[1:]
ends = threading.Event()


def tell(outcome, *names):
    os.write(1, "".join(f"{outcome} {name}\n" for name in names).encode())


def look(connection, own=None):
    tell("seen", *(name for (name,) in connection.execute(NEWEST) if name != own))


def write(connection, name, chance):
    try:
        connection.execute("INSERT INTO t(name) VALUES (?)", [name])
        if chance.random() < 0.1:
            look(connection, own=name)
        if chance.random() < 0.1:
            connection.rollback()
            tell("failed", name)
            look(connection)
        else:
            connection.commit()
            tell("acknowledged", name)
            assert connection.execute("SELECT 1 FROM t WHERE name = ?", [name]).fetchall()
    except CommitOutcomeUnknown:
        connection.rollback()


def work(number):
    chance, connection = random.Random(f"{seed}-{number}"), None
    for step in count():
        name = f"{seed}-{number}-{step}"
        if ends.is_set():
            return
        try:
            connection = connection or connect(database, mount=Mount(mount, api), busy_timeout=1)
            if number == 0:
                look(connection)
                ends.wait(0.002)
            else:
                write(connection, name, chance)
        except sqlite3.OperationalError:
            # If the error came after the COMMIT, the row has been reported already.
            tell("error", name)
            with suppress(AttributeError):
                connection.rollback()
            ends.wait(0.05)


threading.excepthook = lambda failure: tell("crashed", repr(failure.exc_value).replace(" ", "_"))
threads = [threading.Thread(target=work, args=[number]) for number in range(4)]
for thread in threads:
    thread.start()
sys.stdin.read()
ends.set()
