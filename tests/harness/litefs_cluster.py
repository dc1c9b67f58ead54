"""Nodes with `engine: litefs`. Each daemon runs an unmodified LiteFS."""

import http.client
import json
import os
import signal
import time
from pathlib import Path

from harness.applications import SqlError
from harness.dev_cluster import DevCluster
from harness.node import Node
from harness.processes import wait_for


def litefs_request(port, path, method="GET", headers=None, body=None, timeout=5.0):
    """A request to LiteFS's own HTTP API: (status code, headers, body)."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    try:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.headers, response.read()
    finally:
        connection.close()


def litefs_json(port, path, timeout=5.0):
    """Returns a JSON response of LiteFS, or {} if it does not answer."""
    try:
        return json.loads(litefs_request(port, path, timeout=timeout)[2])
    except (OSError, http.client.HTTPException, ValueError):
        return {}


def litefs_pid(data):
    """Returns the pid of the node's LiteFS, as its guard recorded it in this data directory, or None if it is not
    running."""
    try:
        pid, started = (data / "litefs-daemon/pid").read_text().split()
        stat = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    except (OSError, ValueError):
        return None
    return int(pid) if stat[0] != "Z" and stat[19] == started else None


class LitefsNode(Node):
    @property
    def port(self):
        lines = self.config.read_text().splitlines()
        at = lines.index("litefs:")
        line = next(line for line in lines[at:] if line.strip().startswith("port:"))
        return int(line.split(":")[1])

    def litefs(self, path, method="GET", headers=None, timeout=5.0, body=None):
        return litefs_request(self.port, path, method, headers, body, timeout)

    def info(self):
        return litefs_json(self.port, "/info")

    def position(self, name):
        """Returns the current position from LiteFS itself. The daemon polls that only four times a second."""
        told = litefs_json(self.port, "/debug/vars").get("store", {}).get("dbs", {}).get(name)
        return told and f"{told['txid']}/{told['checksum']}"

    def litefs_pid(self):
        return litefs_pid(self.data)

    def guard_pid(self):
        stat = Path(f"/proc/{self.litefs_pid()}/stat").read_text()
        return int(stat.rpartition(") ")[2].split()[1])


class LitefsCluster(DevCluster):
    node_type = LitefsNode
    SETTLED = 30

    def __init__(self, folder, litefs, **options):
        super().__init__(folder, **options)
        self.binary = litefs

    def spawn(self, env=os.environ):
        """`litefs-py dev` looks for `litefs` on PATH, but the program under test may have another name."""
        link = self.folder.parent / "bin" / "litefs"
        link.parent.mkdir(exist_ok=True)
        if not link.exists():
            link.symlink_to(self.binary)
        path = f"{link.parent}:{os.environ.get('PATH', '')}"
        environment = {**env, "PATH": path, "CONSUL_HTTP_ADDR": "http://127.0.0.1:1"}
        super().spawn("--engine", "litefs", env=environment)

    def create(self, name, *statements):
        """Creates a database in WAL mode on the primary, and waits until every node has it."""
        self.write(name, "PRAGMA journal_mode = wal")
        super().create(name, *statements)

    def followers_of(self, node):
        return [other for other in self.nodes if other is not node]

    def write(self, name, statement, deadline=20):
        """Waits for a primary, and writes there."""

        def written():
            try:
                self.leader().sql(name, statement)
            except SqlError:
                return False
            return True

        wait_for(written, deadline, f"a write to {name}")

    def kill_litefs(self, node):
        os.kill(node.litefs_pid(), signal.SIGKILL)

    def litefs_killed(self, rover, rounds):
        """Repeatedly kills the primary's LiteFS while an application writes, and waits each time until it writes
        again. Yields the time of each kill."""
        for _ in range(rounds):
            rover.wrote(time.time())
            leader = self.leader()
            moment = time.time()
            self.kill_litefs(leader)
            rover.wrote(time.time())
            yield moment
            wait_for(lambda: all(n.is_ready() for n in self.nodes), 30, "all nodes ready")
