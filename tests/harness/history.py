"""An application that changes its directory in one known order, and checks at each start that it finds a prefix of that.

    history.py run LOGS LISTEN TO    under `litefs-py run` with these ports, until it is killed or a call fails
    history.py check LOGS DIRECTORY  judges the logs and the directory, and prints how many steps were promised to last

Step n writes the file `new`, renames it to n, writes n into its slot of the file `slots`, removes n - 2, and
inserts n into one of two databases with synchronous=NORMAL. Some steps end with an fsync, a synced COMMIT or an answer that
has passed the guard. Whatever happens to the machine, no later instance may lack these.
"""

import itertools
import os
import random
import socket
import sqlite3
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

SLOTS, SLOT_BYTES = 100, 2048
# A node may still be applying the last changes when the check begins.
CHECK_SECONDS = 60
UNSYNCED = ("even.db", "odd.db")


def content(step):
    chance = random.Random(step)
    return chance.randbytes(chance.choice([10, 10, 500, 5000, 70_000, 300_000]))


def newest(count, last):
    return set(range(max(1, last - count + 1), last + 1))


def examine(database, unsynced):
    """Returns the last step whose files are complete, the last one that has begun, and the last one with its row.
    Fails if the history has no such moment."""
    names = set(os.listdir())
    numbers = {int(name) for name in names if name.isdigit()}
    stored = Path("slots").read_bytes() if "slots" in names else b""
    slots = {int.from_bytes(stored[at : at + 8], "big") for at in range(0, len(stored), SLOT_BYTES)}
    slots -= {0}
    last, in_slot = max(numbers, default=0), max(slots, default=0)
    is_complete = in_slot == last and numbers == newest(2, last)
    is_begun = "new" not in names and in_slot in (last - 1, last) and numbers == newest(3, last)
    step = last if is_complete else last - 1
    (last_row,) = database.execute("SELECT coalesce(max(step), 0) FROM steps").fetchone()
    found = f"files {sorted(names)}, slots {sorted(slots)}, row {last_row}"
    assert is_complete or is_begun, f"no prefix: {found}"
    assert slots == newest(SLOTS, in_slot), f"a slot is missing: {found}"
    assert last_row <= step, f"a row is ahead of its files: {found}"
    rows = sorted(row for one in unsynced for (row,) in one.execute("SELECT step FROM steps"))
    has_next = "new" in names or not is_complete
    assert rows == list(range(1, len(rows) + 1)), f"a row is missing: {rows}"
    assert len(rows) in (step, step - (not has_next)), f"{len(rows)} rows do not fit: {found}"
    assert last_row <= len(rows), f"one database is ahead of {len(rows)} rows: {found}"
    for number in numbers:
        assert Path(str(number)).read_bytes() == content(number), f"{number} is not whole"
    return step, last, len(rows)


def finish_step(step):
    with open(os.open("slots", os.O_WRONLY | os.O_CREAT, 0o644), "wb", 0) as slots:
        slots.seek(step % SLOTS * SLOT_BYTES)
        slots.write(step.to_bytes(8, "big") * (SLOT_BYTES // 8))
    if step > 2:
        os.remove(str(step - 2))


def tell_epoch(listener, epoch):
    while True:
        with listener.accept()[0] as client, suppress(OSError):
            client.sendall(b"%d" % epoch)


def has_answer(port, epoch):
    """Whether this instance's answer has passed the guard."""
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 5) as client:
        return client.recv(20) == b"%d" % epoch
    return False


def connect(name, synchronous):
    database = sqlite3.connect(name, 20, isolation_level=None)
    database.executescript(f"""
        PRAGMA journal_mode = wal; PRAGMA synchronous = {synchronous};
        CREATE TABLE IF NOT EXISTS steps(step)""")
    return database


def run(logs, listen, to):
    epoch = int(os.environ["LITEFS_PY_APP_EPOCH"])
    log = open(Path(logs) / f"history-{epoch}.log", "a", buffering=1)  # noqa: SIM115
    os.chdir(os.environ["LITEFS_PY_APP_DATA"])
    database = connect("steps.db", "FULL")
    unsynced = [connect(name, "NORMAL") for name in UNSYNCED]
    try:
        complete, begun, rows = examine(database, unsynced)
    except AssertionError as error:
        log.write(f"wrong {epoch} {error}\n")
        raise
    log.write(f"found {epoch} {rows}\n")
    listener = socket.create_server(("127.0.0.1", int(to)))
    threading.Thread(target=tell_epoch, args=(listener, epoch), daemon=True).start()
    if complete < begun:
        finish_step(begun)
    if rows < begun:
        unsynced[begun % 2].execute("INSERT INTO steps VALUES (?)", [begun])
    Path("new").unlink(missing_ok=True)
    directory = os.open(".", os.O_RDONLY)
    for step in itertools.count(begun + 1):
        Path("new").write_bytes(content(step))
        os.rename("new", str(step))
        finish_step(step)
        unsynced[step % 2].execute("INSERT INTO steps VALUES (?)", [step])
        barrier = random.randrange(12)
        if barrier == 0:
            os.fsync(directory)
        elif barrier == 1:
            database.execute("INSERT INTO steps VALUES (?)", [step])
        if barrier < 2 or (barrier == 2 and has_answer(int(listen), epoch)):
            log.write(f"durable {epoch} {step}\n")
        time.sleep(0.005)


def logged(logs, kind):
    """The epoch and the rest of each complete line of this kind."""
    lines = [
        line for log in logs.glob("history-*.log") for line in log.read_text().split("\n")[:-1]
    ]
    words = [line.split(" ", 2) for line in lines]
    return [(int(epoch), rest) for first, epoch, rest in words if first == kind]


def check(logs, directory):
    logs = Path(logs)
    assert not logged(logs, "wrong"), logged(logs, "wrong")
    durable = [(epoch, int(step)) for epoch, step in logged(logs, "durable")]
    for epoch, found in logged(logs, "found"):
        promised = max((step for earlier, step in durable if earlier < epoch), default=0)
        assert promised <= int(found), f"epoch {epoch} has found step {found} of {promised}"
    os.chdir(directory)
    database, *unsynced = [
        sqlite3.connect(f"file:{name}?mode=ro", 20, uri=True) for name in ("steps.db", *UNSYNCED)
    ]
    deadline = time.monotonic() + CHECK_SECONDS
    while True:
        try:
            promised, (*_, found) = max(step for _, step in durable), examine(database, unsynced)
            assert promised <= found, f"{directory} has step {found} of {promised}"
            break
        except (AssertionError, FileNotFoundError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
    print(len(durable), len(logged(logs, "found")))


if __name__ == "__main__":
    {"run": run, "check": check}[sys.argv[1]](*sys.argv[2:])
