"""Nodes with `engine: litefs`. Each daemon runs an unmodified LiteFS."""

import http.client
import json
import os
import signal

from harness.node import Node
from harness.processes import stat_of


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
    except (OSError, ValueError):
        return None
    stat = stat_of(pid)
    return int(pid) if stat and stat[0] != "Z" and stat[19] == started else None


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
        return int(stat_of(self.litefs_pid())[1])

    def kill_litefs(self):
        os.kill(self.litefs_pid(), signal.SIGKILL)
