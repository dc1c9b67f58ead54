"""A restart of the daemon is invisible to programs, whatever their language and their version of SQLite."""

import shutil
import subprocess
import time
import urllib.request

from harness import ROOT, die_with_parent, end_process, run, wait_for
from harness.isolation import host_network
from harness.processes import free_port

RESTARTS = 5
DATASETTE = "datasette==0.65.1"


class Program:
    """A program that answers each line with the number of rows."""

    def __init__(self, command):
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(
            [str(part) for part in command],
            stdin=pipe, stdout=pipe, text=True, preexec_fn=die_with_parent,
        )  # fmt: skip
        self.rows = 0

    def write(self):
        began = time.monotonic()
        self.process.stdin.write(f"{self.rows}\n")
        self.process.stdin.flush()
        self.rows += 1
        assert self.process.stdout.readline() == f"{self.rows}\n"
        return time.monotonic() - began


def restarts(cluster, node):
    """Alternates between clean restarts and crashes of the node, and yields to the caller between them."""
    for number in range(2 * RESTARTS):
        if number % 2:
            cluster.kill(node)
        restarting = cluster.restarting(node)
        while restarting.poll() is None:
            yield
        assert restarting.returncode == 0
        cluster.has_restarted(node)
        yield


def test_a_connection_survives_restarts(cluster, db, driver, measured):
    cluster.create(db, "PRAGMA journal_mode=wal", "CREATE TABLE t(x)")
    node = cluster.followers()[0]
    program = Program([*driver, node.db(db)])
    try:
        program.write()
        longest = max(program.write() for _ in restarts(cluster, node))
    finally:
        program.process.stdin.close()
        end_process(program.process)
    measured(f"{2 * RESTARTS} restarts, {program.rows} writes: the longest took {longest:.2f} s")
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[program.rows]]


def test_datasette_survives_restarts(cluster, db):
    """A real application, which opens its connections once."""
    cluster.create(db, "PRAGMA journal_mode=wal", "CREATE TABLE t(x)")
    node, port = cluster.followers()[0], free_port()
    uv = shutil.which("uv") or ROOT / "target" / "tools" / "uv" / "bin" / "uv"
    datasette = ["run", "--no-project", "--with", DATASETTE, "datasette"]
    with host_network():
        run(uv, *datasette, "--version", deadline=600)
    command = [uv, "--offline", *datasette, "serve", node.db(db)]
    served = subprocess.Popen(
        [*command, "--port", str(port)], stderr=subprocess.DEVNULL, preexec_fn=die_with_parent
    )
    asked = f"http://127.0.0.1:{port}/{db.removesuffix('.db')}/t.json?_shape=array"

    def rows():
        with urllib.request.urlopen(asked, timeout=20) as answer:
            return answer.read().count(b"rowid")

    def serves():
        assert served.poll() is None, "datasette ended"
        try:
            return rows() == 0
        except OSError:
            return False

    try:
        wait_for(serves, 120, "datasette")
        with node.client(db) as writer:
            for number, _ in enumerate(restarts(cluster, node), 1):
                writer.run("INSERT INTO t VALUES (?)", number)
                assert rows() == min(number, 100)
    finally:
        served.terminate()
        end_process(served)
