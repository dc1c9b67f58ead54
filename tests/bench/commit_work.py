"""The clients of the part `commits`, each kind in a process of its own: commit_work.py KIND ARGUMENT...

Prints how many transactions or requests were done in a second.
"""

import ctypes
import selectors
import socket
import sys
import time
from itertools import cycle, islice


def writer(database: str, seconds: str, synchronous: str) -> float:
    """Updates one row. With `synchronous` as "ceiling", each transaction writes its frame and is rolled back."""
    # The module sqlite3 cannot flush a transaction's pages.
    sqlite, connection = ctypes.CDLL("libsqlite3.so.0"), ctypes.c_void_p()
    assert not sqlite.sqlite3_open(database.encode(), ctypes.byref(connection))

    def execute(statements: bytes) -> None:
        assert not sqlite.sqlite3_exec(connection, statements, None, None, None), statements

    is_ceiling = synchronous == "ceiling"
    execute(
        f"""
        PRAGMA busy_timeout = 20000; PRAGMA journal_mode = wal;
        PRAGMA synchronous = {"NORMAL" if is_ceiling else synchronous};
        CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS n""".encode()
    )
    done, end = 0, (start := time.perf_counter()) + float(seconds)
    while time.perf_counter() < end:
        execute(b"BEGIN IMMEDIATE; UPDATE counter SET n = n + 1")
        if is_ceiling:
            assert not sqlite.sqlite3_db_cacheflush(connection)
        execute(b"ROLLBACK" if is_ceiling else b"COMMIT")
        done += 1
    return done / (time.perf_counter() - start)


def clients(ports: str, seconds: str, count: str, request: str, first: str, last: str) -> float:
    """Each client repeats the request at one of the ports. A right answer begins with `first`, and ends with `last`."""
    waiting, sent = selectors.DefaultSelector(), request.encode()
    for port in islice(cycle(ports.split(",")), int(count)):
        client = socket.create_connection(("127.0.0.1", int(port)))
        waiting.register(client, selectors.EVENT_READ, (client, bytearray()))
        client.sendall(sent)
    done, end = 0, (start := time.perf_counter()) + float(seconds)
    while time.perf_counter() < end:
        for key, _ in waiting.select():
            client, answer = key.data
            answer += client.recv(1 << 16) or b"closed"
            assert answer.startswith(first.encode()), answer
            if answer.endswith(last.encode()):
                answer.clear()
                client.sendall(sent)
                done += 1
    return done / (time.perf_counter() - start)


if __name__ == "__main__":
    print({"writer": writer, "clients": clients}[sys.argv[1]](*sys.argv[2:]))
