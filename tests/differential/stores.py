"""The programs that keep numbered entries in a file. An object is one connection, and each method returns the numbers
that the program has acknowledged or read with that call."""

import fcntl
import random
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import ClassVar

import duckdb
import lmdb
import sqlcipher3
import turso

# A new file has these entries. In SQLite they take 22 pages.
FIRST_KEYS = list(range(-20, 0))
# Entries from this number on are larger than the buffers between an export and its client.
LARGE_KEYS = 1000
# A call that has to succeed is repeated while it is busy, so this only shortens those that may fail.
BUSY_SECONDS = 0.1
MAPPED_BYTES = 1 << 23


def value_of(key: int) -> bytes:
    if key >= LARGE_KEYS:
        return key.to_bytes(4) * (1 << 20)
    chance = random.Random(key)
    return chance.randbytes(3000 if key < 0 else chance.choice([10, 300, 5000, 70_000]))


def intact(entries) -> list[int]:
    return sorted(key for key, value in entries if value == value_of(key))


class Sql:
    """What the programs with SQL have in common."""

    # The calls of a random plan. One that is named twice is twice as likely.
    CALLS: ClassVar = ["write"] * 4 + ["read"] * 3 + ["begin", "commit", "commit", "checkpoint"]
    BEGIN = "BEGIN IMMEDIATE"
    CHECKPOINT = "PRAGMA wal_checkpoint(TRUNCATE)"

    def __init__(self, connection) -> None:
        self.connection = connection
        self.uncommitted: list[int] = []

    def run(self, statement: str, *values) -> list:
        try:
            return self.connection.execute(statement, values).fetchall()
        except Exception:
            self.uncommitted = []
            # The error may have ended the transaction already.
            with suppress(Exception):
                self.connection.execute("ROLLBACK")
            raise

    def create(self, _: int) -> list[int]:
        self.run("CREATE TABLE IF NOT EXISTS entries(key INTEGER PRIMARY KEY, value BLOB)")
        for key in FIRST_KEYS:
            self.begin(key)
        return self.commit(0)

    def insert(self, key: int) -> None:
        self.run("INSERT OR REPLACE INTO entries VALUES (?, ?)", key, value_of(key))

    def begin(self, key: int) -> list[int]:
        """Writes an entry in a transaction that stays open."""
        if not self.uncommitted:
            self.run(self.BEGIN)
        self.insert(key)
        self.uncommitted.append(key)
        return []

    def commit(self, _: int) -> list[int]:
        if self.uncommitted:
            self.run("COMMIT")
        committed, self.uncommitted = self.uncommitted, []
        return committed

    def write(self, key: int) -> list[int]:
        self.begin(key)
        return self.commit(key)

    def read(self, _: int) -> list[int]:
        return intact(self.run("SELECT key, value FROM entries"))

    def after_commit(self, statement: str) -> list[int]:
        """Runs a statement that is not allowed in a transaction, unless one is open."""
        if not self.uncommitted:
            self.run(statement)
        return []

    def checkpoint(self, _: int) -> list[int]:
        return self.after_commit(self.CHECKPOINT)

    def close(self) -> None:
        self.connection.close()


class Sqlite(Sql):
    CALLS: ClassVar = [*Sql.CALLS, "wal", "delete", "persist", "mmap", "vacuum"]
    DRIVER = sqlite3

    def __init__(self, path: Path) -> None:
        super().__init__(self.DRIVER.connect(str(path), BUSY_SECONDS, isolation_level=None))

    def read(self, key: int) -> list[int]:
        keys = super().read(key)
        return keys if self.run("PRAGMA integrity_check") == [("ok",)] else []

    def wal(self, _: int) -> list[int]:
        return self.after_commit("PRAGMA journal_mode = wal")

    def delete(self, _: int) -> list[int]:
        return self.after_commit("PRAGMA journal_mode = delete")

    def persist(self, _: int) -> list[int]:
        return self.after_commit("PRAGMA journal_mode = persist")

    def mmap(self, _: int) -> list[int]:
        return self.after_commit(f"PRAGMA mmap_size = {MAPPED_BYTES}")

    def vacuum(self, _: int) -> list[int]:
        return self.after_commit("VACUUM")


class Sqlcipher(Sqlite):
    DRIVER = sqlcipher3

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        # A raw key needs no slow derivation.
        self.run(f"PRAGMA key = \"x'{'5a' * 32}'\"")


class Turso(Sql):
    def __init__(self, path: Path) -> None:
        super().__init__(turso.connect(str(path), isolation_level=None))


class Duckdb(Sql):
    BEGIN = "BEGIN"
    CHECKPOINT = "CHECKPOINT"

    def __init__(self, path: Path) -> None:
        super().__init__(duckdb.connect(path, config={"threads": 1}))


class Lmdb:
    """No transaction stays open, because another writer would wait for it without a timeout."""

    CALLS: ClassVar = ["write"] * 6 + ["read"] * 3
    OPTIONS: ClassVar = {}

    def __init__(self, path: Path) -> None:
        self.store = lmdb.open(str(path), map_size=MAPPED_BYTES, subdir=False, **self.OPTIONS)

    def put(self, keys: list[int]) -> list[int]:
        with self.store.begin(write=True) as transaction:
            for key in keys:
                transaction.put(b"%d" % key, value_of(key))
        return keys

    def create(self, _: int) -> list[int]:
        return self.put(FIRST_KEYS)

    def write(self, key: int) -> list[int]:
        return self.put([key])

    def read(self, _: int) -> list[int]:
        with self.store.begin() as transaction:
            return intact((int(key), value) for key, value in transaction.cursor())

    def close(self) -> None:
        self.store.close()


class UnlockedLmdb(Lmdb):
    """With `MDB_NOLOCK` the caller has to manage all concurrency. These programs share nothing but the file, and take
    `flock` on it for each transaction."""

    OPTIONS: ClassVar = {"lock": False}

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.path = path

    @contextmanager
    def turn(self) -> Iterator[None]:
        with open(self.path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def put(self, keys: list[int]) -> list[int]:
        with self.turn():
            return super().put(keys)

    def read(self, key: int) -> list[int]:
        with self.turn():
            return super().read(key)


class MappedLmdb(Lmdb):
    """With `MDB_WRITEMAP`, it also writes through its mapping."""

    OPTIONS: ClassVar = {"writemap": True}


STORES = {
    "sqlite": Sqlite,
    "sqlcipher": Sqlcipher,
    "turso": Turso,
    "duckdb": Duckdb,
    "lmdb": Lmdb,
    "lmdb_nolock": UnlockedLmdb,
    "lmdb_writemap": MappedLmdb,
}
