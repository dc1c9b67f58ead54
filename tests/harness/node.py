"""Access to one node through its API, its mount and its process."""

import http.client
import os
from contextlib import contextmanager
from pathlib import Path

from harness.api import UnixConnection, request, try_request
from harness.applications import BUSY, BUSY_DEADLINE, Client, ReusedClient, content
from harness.processes import LONG, TIMEOUT_FACTOR, complete_lines, cpu_seconds, is_alive, wait_for


class Node:
    """A node in a directory. The object stays the same when the node's process is restarted."""

    def __init__(self, directory, api=None, pid=None):
        """`api` is the URL of the HTTP API. Without it, requests use the Unix socket."""
        self.directory, self.api, self.pid = Path(directory), api, pid
        self.name = self.directory.name
        self.config, self.socket = self.directory / "config.yml", self.directory / "api.sock"
        self.data, self.mount = self.directory / "data", self.directory / "mount"
        # What the tests have done to its process.
        self.killed = self.paused = False

    def __repr__(self):
        return self.name

    # The API

    def connection(self, timeout):
        if self.api is None:
            return UnixConnection(self.socket, timeout)
        return http.client.HTTPConnection(self.api.split("//")[1], timeout=timeout)

    def ask(self, path, method="GET", timeout=2.0 * TIMEOUT_FACTOR):
        """Returns the status code and the JSON or text, or (0, None) if the node does not answer."""
        return try_request(self.connection(timeout), path, method)

    def by_socket(self, path, method="GET", body=None, timeout=10.0 * TIMEOUT_FACTOR):
        """Works like `ask`, but uses the Unix socket, which needs no token. Raises an error if the node does not
        answer."""
        return request(UnixConnection(self.socket, timeout), path, method, body)

    @contextmanager
    def changed(self, **sections):
        """The node has these settings until the end of the block: `write={"commit_timeout": "3s"}`."""
        code, answer = self.by_socket("/config", "PATCH", sections)
        assert code == 200, answer
        try:
            yield
        finally:
            undone = {name: dict.fromkeys(section) for name, section in sections.items()}
            self.by_socket("/config", "PATCH", undone)

    def impatient(self):
        """For a block without a quorum: a commit fails after two seconds instead of waiting."""
        return self.changed(write={"commit_timeout": "2s", "unlink_timeout": "2s"})

    def is_primary(self):
        return self.ask("/primary")[0] == 200

    def is_ready(self):
        return self.ask("/readiness")[0] == 200

    def barrier(self, seconds=10):
        # The API accepts at most a minute.
        seconds = min(round(seconds * TIMEOUT_FACTOR), 60)
        path = f"/barrier?timeout={seconds}s"
        code, body = self.ask(path, "POST", timeout=seconds + 5 * TIMEOUT_FACTOR)
        assert code == 200, f"barrier on {self.name}: {code} {body}"

    def databases(self, tree=False):
        code, body = self.ask("/databases?tree=true" if tree else "/databases")
        return {database["name"]: database for database in body} if code == 200 else {}

    def position(self, name):
        return self.databases(tree=True).get(name, {}).get("position")

    def term(self):
        return self.ask("/cluster")[1]["term"]

    def members(self):
        """{name: role} as this node sees them."""
        code, members = self.ask("/members")
        return {member["name"]: member["role"] for member in members} if code == 200 else {}

    # The mount

    def db(self, name):
        return str(self.mount / name)

    def client(self, name, timeout=BUSY):
        return Client(self.db(name), timeout)

    def sql(self, name, *statements, timeout=BUSY_DEADLINE, deadline=LONG):
        """Runs the statements on a new connection, and returns the rows of the last one."""
        with ReusedClient.connected(self.db(name), timeout) as client:
            for statement in statements:
                rows = client.run(statement, deadline=deadline)
            return rows

    def content(self, name):
        """Returns a hash of everything that a reader sees on this node. The database must pass its integrity check."""
        return content(self.db(name))

    # The process

    def is_alive(self):
        return is_alive(self.pid)

    def log(self):
        return complete_lines(self.directory / "log")

    def wait_for_log(self, text):
        """A node may log an event after its effect has become visible."""
        wait_for(lambda: text in self.log(), LONG, f"{text!r} in the log of {self}")

    def memory_field(self, name):
        """Returns a field of /proc/PID/status, in bytes."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.split(f"{name}:")[1].split()[0]) * 1024

    def resident(self):
        """Returns the resident memory in bytes."""
        return self.memory_field("VmRSS")

    def most_resident(self):
        """Returns the peak resident memory in bytes."""
        return self.memory_field("VmHWM")

    def open_files(self):
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def cpu(self):
        """Returns the processor time so far, in seconds."""
        return cpu_seconds(self.pid)
