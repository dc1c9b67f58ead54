"""Nodes with `engine: litefs`. Each daemon runs a real LiteFS."""

import http.client
import json
import os
import re
import signal

from harness.api import UnixConnection, try_request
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

    def ask_litefs(self, path):
        """Returns LiteFS's JSON, or {}. Its own socket also answers while the daemon, which has the port, is paused."""
        # A conversion changes the data directory.
        data = re.search(r"^data_dir: (.*)", self.config.read_text(), re.MULTILINE)[1]
        socket = self.directory / data.strip("\"'") / "litefs-daemon/litefs.sock"
        if not socket.exists():
            return litefs_json(self.port, path)
        code, body = try_request(UnixConnection(socket, 5.0), path, "GET")
        if code != 200:
            return {}
        return body if isinstance(body, dict) else json.loads(body)

    def info(self):
        return self.ask_litefs("/info?own")

    def position(self, name):
        """Returns the current position from LiteFS itself. The daemon polls that only four times a second."""
        told = self.ask_litefs("/debug/vars").get("store", {}).get("dbs", {}).get(name)
        return told and f"{told['txid']}/{told['checksum']}"

    def litefs_pid(self):
        return litefs_pid(self.data)

    def guard_pid(self):
        return int(stat_of(self.litefs_pid())[1])

    def kill_litefs(self):
        os.kill(self.litefs_pid(), signal.SIGKILL)
