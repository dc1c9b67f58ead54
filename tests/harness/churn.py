"""Operations that create and release resources on a cluster, and a count of the resources that a node holds.
test_leaks.py and the soak test use them to find leaks."""

import http.client
import os
import select
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from harness.api import UnixConnection
from harness.processes import LONG, TIMEOUT_FACTOR, die_with_parent, end_process

DEADLINE = LONG * TIMEOUT_FACTOR
DATABASE = "churn.db"
SCHEMA = (
    "PRAGMA journal_mode = wal",
    "CREATE TABLE t(x)",
    "INSERT INTO t VALUES (randomblob(500000))",
)
# Stock connections that read, write and are closed.
MANY = """
import sqlite3, sys
for number in range(5):
    connection = sqlite3.connect(sys.argv[1], timeout=20)
    connection.execute("SELECT count(*) FROM t").fetchall()
    with connection:
        connection.execute("INSERT INTO t VALUES (1)")
    connection.close()
"""


def good(answer):
    code, body = answer
    assert code in (200, 202), (code, body)
    return body


def connections(cluster, node):
    """Opens SQLite connections. Some are closed, and one is killed in the middle of a write."""
    subprocess.run([sys.executable, "-c", MANY, node.db(DATABASE)], check=True, timeout=DEADLINE)
    with node.client(DATABASE, timeout=20) as killed:
        killed.run("BEGIN IMMEDIATE")
        killed.run("INSERT INTO t VALUES (2)")


def members(cluster, node):
    """Adds and removes a member that never starts. Its address is bound here, so that nothing listens on it."""
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        good(
            node.by_socket(
                "/members", "POST", {"name": "guest", "address": address}, timeout=DEADLINE
            )
        )
        good(node.by_socket("/members/guest", "DELETE", timeout=DEADLINE))


def tokens(cluster, node):
    """Creates and revokes a token. The cluster remembers it for a week after it expires, to tell its user why it
    fails."""
    made = good(node.by_socket("/tokens", "POST", {"ttl": "1h"}))
    good(node.by_socket(f"/tokens/{made['id']}", "DELETE"))


def transfers(cluster, node):
    """Starts an upload and a download, and aborts both."""
    piece = os.urandom(100_000)
    wanted = {"bytes": 10 * len(piece), "sha256": piece[:32].hex()}
    begun = good(node.by_socket("/databases/never.db/import", "POST", wanted))
    upload = f"/databases/never.db/import/{begun['upload']}"
    good(node.by_socket(f"{upload}?offset=0", "PUT", piece))
    good(node.by_socket(upload, "DELETE"))
    with closing(UnixConnection(node.socket, DEADLINE)) as connection:
        connection.request("GET", f"/databases/{DATABASE}/export")
        assert connection.getresponse().read(1000)


def clients(cluster, node):
    """One HTTP client sends two requests, one disconnects within a request, and one does not wait for the response."""
    host = node.api.split("//")[1]
    with closing(http.client.HTTPConnection(host, timeout=DEADLINE)) as connection:
        for path in ("/cluster", "/metrics"):
            connection.request("GET", path)
            connection.getresponse().read()
    for text in (
        b"POST /barrier HTTP/1.1\r\nHost: x\r\nContent-Le",
        b"POST /barrier HTTP/1.1\r\nHost: x\r\n\r\n",
    ):
        with socket.create_connection(host.split(":"), timeout=DEADLINE) as connection:
            connection.sendall(text)


def watchers(cluster, node):
    """Starts `status --watch`, and kills it after its first output."""
    command = [cluster.program, "status", "--watch", "--config", node.config]
    watcher = subprocess.Popen(command, stdout=subprocess.PIPE, preexec_fn=die_with_parent)
    assert select.select([watcher.stdout], [], [], DEADLINE)[0], "nothing is shown"
    watcher.kill()
    end_process(watcher)
    watcher.stdout.close()


def settings(cluster, node):
    for value in ("60ms", None):
        good(node.by_socket("/config", "PATCH", {"write": {"lock_wait": value}}))


def leaders(cluster, node):
    """Hands the leadership over to a follower."""
    leader, to = cluster.leader(), cluster.followers()[0]
    # The API accepts at most a minute.
    path = f"/switchover?timeout={min(round(10 * TIMEOUT_FACTOR), 60)}s"
    good(leader.by_socket(path, "POST", {"to": to.name}, timeout=DEADLINE))


def checks(cluster, node):
    good(node.by_socket("/check", "POST", {"database": DATABASE}, timeout=DEADLINE))


def databases(cluster, node):
    """Creates and deletes a database on the mount."""
    # This node may still show the database that another one has deleted.
    node.barrier()
    node.sql("short-lived.db", "CREATE TABLE t(x)")
    subprocess.run(["rm", node.db("short-lived.db")], check=True, timeout=DEADLINE)


CHURN = {
    one.__name__: one
    for one in (
        *(connections, members, tokens, transfers, clients, watchers),
        *(settings, leaders, checks, databases),
    )
}


def rows(told):
    """The number of rows in all lists of an answer, at every level."""
    if isinstance(told, dict):
        return sum(map(rows, told.values()))
    return len(told) + sum(map(rows, told)) if isinstance(told, list) else 0


def held(node):
    """Counts the resources of a node's process, the rows of its tables, and its temporary files."""
    process = Path(f"/proc/{node.pid}")
    passing = [node.data / name for name in ("aside", "imports", "staged")]
    return {
        "open files": node.open_files(),
        "threads": len(os.listdir(process / "task")),
        "maps": (process / "maps").read_text().count("\n"),
        "rows in /cluster": rows(node.ask("/cluster")[1]),
        "passing files": sum(
            len(list(directory.rglob("*"))) for directory in passing if directory.exists()
        ),
    }
