"""Applications on the mount: each is a process of its own, with a stock SQLite."""

import json
import os
import re
import select
import subprocess
import sys
import textwrap
import time
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar

from harness.processes import (
    LONG,
    TIMEOUT_FACTOR,
    Hung,
    die_with_parent,
    end_process,
    run,
)

# Without `site`, Python starts sooner.
SQLITE_CLIENT = [sys.executable, "-IS", Path(__file__).with_name("sqlite_client.py")]

# SQLite's busy timeout in seconds for a Client, unless a test sets another. Some tests wait until it expires.
BUSY = 5.0
# The default busy timeout of all other applications. It is a deadline, because no test wants it to expire.
BUSY_DEADLINE = BUSY * TIMEOUT_FACTOR

# The schema that a Writer uses. The trigger increments the counter in the same transaction as each row, so a lost
# update shows as a counter below the number of rows.
LOG_SCHEMA = (
    "CREATE TABLE log(who TEXT, k INTEGER, PRIMARY KEY(who, k)) WITHOUT ROWID",
    "CREATE TABLE counter(n INTEGER)",
    "INSERT INTO counter VALUES (0)",
    "CREATE TRIGGER t AFTER INSERT ON log BEGIN UPDATE counter SET n = n + 1; END",
)
# The default statement of a Writer. It inserts a row that nobody else writes.
INSERT = "INSERT INTO log(who, k) VALUES (:who, :k)"
MODE_CHANGE = re.compile(r"PRAGMA journal_mode *=")


class SqlError(Exception):
    """An error from SQLite. `name` is its code, such as SQLITE_BUSY, and `seconds` is how long the statement took."""

    def __init__(self, answer):
        super().__init__(f"{answer['name']}: {answer['error']}")
        self.name, self.message, self.seconds = answer["name"], answer["error"], answer["seconds"]

    @property
    def busy(self):
        return "BUSY" in self.name or "locked" in self.message


def shell(database, *commands, deadline=LONG, check=True, timeout=BUSY_DEADLINE):
    """Runs the commands in the sqlite3 shell, after setting its busy timeout."""
    return run(
        "sqlite3", "-bail", "-cmd", f".timeout {int(timeout * 1000)}", database, *commands,
        deadline=deadline, check=check,
    )  # fmt: skip


class Client:
    """A Python application with one connection that stays open."""

    def __init__(self, database, timeout=BUSY, inside=()):
        self.process = subprocess.Popen(
            [*inside, *SQLITE_CLIENT, "serve", str(database), str(timeout)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            preexec_fn=die_with_parent,
        )
        self.unread = b""

    def start(self, **request):
        self.process.stdin.write(json.dumps(request).encode() + b"\n")
        self.process.stdin.flush()

    def finish(self, deadline=LONG):
        """Returns the rows, or raises SqlError or Hung."""
        end = time.monotonic() + deadline * TIMEOUT_FACTOR
        while b"\n" not in self.unread:
            left = max(0, end - time.monotonic())
            if not select.select([self.process.stdout], [], [], left)[0]:
                raise Hung(f"no answer in {deadline} s")
            more = os.read(self.process.stdout.fileno(), 1 << 20)
            if not more:
                raise AssertionError(f"the client ended ({self.process.wait(5)})")
            self.unread += more
        line, _, self.unread = self.unread.partition(b"\n")
        answer = json.loads(line)
        self.seconds = answer["seconds"]
        if "error" in answer:
            raise SqlError(answer)
        return answer["rows"]

    def run_once(self, sql, *args, deadline=LONG):
        self.start(sql=sql, args=args)
        return self.finish(deadline)

    def run(self, sql, *args, deadline=LONG):
        """Repeats a change of the journal mode that is busy, as the manual asks. SQLite takes the write lock for it
        during a read transaction, so no busy timeout applies (`sqlite3BtreeSetVersion`, btree.c)."""
        end = time.monotonic() + BUSY_DEADLINE
        while True:
            try:
                return self.run_once(sql, *args, deadline=deadline)
            except SqlError as error:
                if not (error.busy and MODE_CHANGE.match(sql) and time.monotonic() < end):
                    raise
            time.sleep(0.01)

    def one(self, sql, *args, deadline=LONG):
        """The first column of the first row."""
        return self.run(sql, *args, deadline=deadline)[0][0]

    def kill(self):
        self.process.kill()
        end_process(self.process)

    def close(self):
        self.process.stdin.close()
        end_process(self.process)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


class ReusedClient(Client):
    """A process that makes one connection after another. Starting Python costs far more than most statements."""

    # The idle processes by their environment, in which some tests name a library to preload.
    idle: ClassVar[dict[frozenset, list["ReusedClient"]]] = {}

    def __init__(self):
        # It ends when its input does. `die_with_parent` would end it with the thread that has started it.
        pipe = subprocess.PIPE
        self.process = subprocess.Popen([*SQLITE_CLIENT, "serve"], stdin=pipe, stdout=pipe)
        self.unread = b""

    @classmethod
    @contextmanager
    def connected(cls, database, timeout):
        """The process is used again only if it has closed the connection."""
        environment = frozenset((os.environ | {"PYTEST_CURRENT_TEST": ""}).items())
        idle = cls.idle.setdefault(environment, [])
        try:
            client = idle.pop()
        except IndexError:
            client = cls()
        try:
            client.start(connect=[str(database), timeout])
            client.finish()
            yield client
            client.start(close=True)
            client.finish()
        except BaseException:
            client.kill()
            raise
        idle.append(client)


# One call of a Program may make hundreds of changes, and each of them is a transaction.
MANY_OPERATIONS = 4 * LONG


class Program(Client):
    """A process that runs file_client.py. Calling the object runs code there, which must succeed."""

    def __init__(self, directory, **environment):
        self.directory, self.unread = directory, b""
        self.process = subprocess.Popen(
            [sys.executable, Path(__file__).with_name("file_client.py"), directory],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **environment},
            preexec_fn=die_with_parent,
        )

    def begin(self, code):
        self.start(code=textwrap.dedent(code))

    def finish(self, deadline=MANY_OPERATIONS):
        return super().finish(deadline)

    def answer(self, code, deadline=MANY_OPERATIONS):
        self.begin(code)
        return self.finish(deadline)

    def __call__(self, code, deadline=MANY_OPERATIONS):
        answer = self.answer(code, deadline)
        assert "errno" not in answer, f"{code}: {answer}"
        return answer["value"]

    def errno(self, code):
        return self.answer(code).get("errno")

    def sh(self, script, deadline=MANY_OPERATIONS, **options):
        return run(
            "bash", "-euc", f'cd "$0"; {script}', self.directory, deadline=deadline, **options
        )


def content(database, timeout=BUSY_DEADLINE):
    """Returns a hash of everything that a reader sees. The database must pass its integrity check."""
    with ReusedClient.connected(database, timeout) as client:
        checked = client.run("PRAGMA integrity_check")
        assert checked == [["ok"]], f"{database}: {checked}"
        client.start(hash=True)
        return client.finish()


class Writer:
    """An application that writes as fast as it can, and logs the result of each write."""

    def __init__(self, database, who, log, timeout=BUSY_DEADLINE, pause=0, statement=None):
        self.who, self.log = who, Path(log)
        arguments = [database, timeout, who, log, pause, statement or INSERT]
        self.process = subprocess.Popen(
            [*SQLITE_CLIENT, "write", *map(str, arguments)],
            preexec_fn=die_with_parent,
        )

    def lines(self):
        """Returns the log as (what, k, time, why). The last line may be incomplete if the writer was killed."""
        text = self.log.read_text() if self.log.exists() else ""
        for line in text[: text.rfind("\n") + 1].splitlines():
            what, k, when, *why = line.split(" ", 3)
            yield what, int(k), float(when), "".join(why)

    def acknowledged(self):
        return {k for what, k, _, _ in self.lines() if what == "+"}

    def failures(self):
        return [(k, why) for what, k, _, why in self.lines() if what == "-"]

    def unknown(self):
        """Returns the writes whose outcome is unknown. BUSY is the only error that proves that a write did not
        happen."""
        asked, told = set(), set()
        for what, k, _, why in self.lines():
            if what == "?":
                asked.add(k)
            elif what == "+" or "BUSY" in why or "locked" in why:
                told.add(k)
        return asked - told

    def after(self, moment):
        """Returns the number of rows that were acknowledged after this time."""
        return sum(1 for what, _, when, _ in self.lines() if what == "+" and when > moment)

    def times(self):
        """Returns the time at which each row was acknowledged."""
        return [when for what, _, when, _ in self.lines() if what == "+"]

    def gap(self, moment):
        """Returns the longest interval without an acknowledged row, among those that end after `moment`."""
        times = self.times()
        pairs = zip(times, times[1:], strict=False)
        return max((b - a for a, b in pairs if b > moment), default=float("inf"))

    def stop(self, deadline=LONG):
        if self.process.poll() is None:
            self.process.terminate()
        end_process(self.process, deadline)

    def kill(self):
        self.process.kill()
        end_process(self.process)
