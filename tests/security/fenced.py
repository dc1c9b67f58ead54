"""Three nodes, each in its own network namespace, and a fourth namespace, `out`, from which the attacks come.

Only the network is separate, so applications see the mounts as usual.
"""

import json
import os
import resource
import shutil
import socket
import threading
import time

from harness import DevCluster, Machine, die_with_parent
from harness.api import over, try_request
from harness.network import Network
from harness.processes import TIMEOUT_FACTOR

MESH, API = 4321, 8008
TOKEN = "a-token-of-the-tests"
FILES = 1024
# The seconds in which a node accepts a connection, or answers on it.
TIMEOUT = 5.0 * TIMEOUT_FACTOR


def prepare():
    """Sets the limits that systemd gives a service by default."""
    die_with_parent()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, hard))


class Fenced(DevCluster):
    """`litefs-py dev` makes the directory, the certificates and the configuration; then each node is moved to an
    address that others can reach."""

    def __init__(self, directory):
        super().__init__(directory)
        self.network = Network(["n1", "n2", "n3", "out"], f"lfs-{os.getpid()}-")

    def start(self, deadline=60):
        super().start(deadline)
        names = [node.name for node in self.nodes]
        assert self.stop() == 0
        token = self.directory / "token"
        token.write_text(TOKEN)
        token.chmod(0o600)
        self.network.make()
        ports = {}
        for entry in json.loads((self.directory / "dev.json").read_text())["nodes"]:
            ports[entry["name"]] = entry["mesh_port"], entry["api_port"]
        for name in names:
            node = Machine(self.directory, name, self.program, self.network)
            self.nodes.append(node)
            text = node.config.read_text()
            mesh, api = ports[name]
            text = text.replace(f"listen: 127.0.0.1:{mesh}", f"listen: 0.0.0.0:{MESH}")
            # The last node has the default, which is an API on loopback only.
            where = "127.0.0.1" if name == "n3" else "0.0.0.0"
            text = text.replace(f"listen: 127.0.0.1:{api}", f"listen: {where}:{API}")
            text = text.replace("token_file: null", f"token_file: {token}")
            for other, (port, _) in ports.items():
                address = self.network.address(other)
                text = text.replace(f"127.0.0.1:{port}", f"{address}:{MESH}")
            node.config.write_text(text)
            # The nodes found a new cluster, which knows the new addresses. So they forget the old one.
            shutil.rmtree(node.data)
            (node.directory / "tls/node.cluster").unlink(missing_ok=True)
        for node in self.nodes:
            node.spawn(preexec_fn=prepare)
        self.wait_ready(deadline)
        return self

    def clear(self):
        try:
            for node in self.nodes:
                node.stop(deadline=30)
        finally:
            super().clear()
            self.network.clear()

    def dead(self):
        return [node for node in self.nodes if not node.is_alive()]

    # From the outside

    def connect(self, node, port, timeout=TIMEOUT):
        """A TCP connection of a stranger to a node."""
        return self.network.call_inside(
            "out", lambda: socket.create_connection((node.address, port), timeout)
        )

    def http(self, node, path, method="GET", token=None, body=None, headers=None, timeout=TIMEOUT):
        """A stranger's request to a node; with the token if one is given."""
        headers = dict(headers or {})
        if token:
            headers["Authorization"] = f"Bearer {token}"
        return try_request(over(self.connect(node, API, timeout)), path, method, body, headers)


class Watch:
    """The memory of the nodes while something goes on, and what they log of it."""

    def __init__(self, cluster):
        self.cluster, self.peak, self.stopped = cluster, {}, threading.Event()

    def __enter__(self):
        self.began = time.time()
        self.before = {node: node.resident() for node in self.cluster.nodes}
        self.logged = {node: len(node.log()) for node in self.cluster.nodes}
        self.peak = dict(self.before)
        self.thread = threading.Thread(target=self.sample)
        self.thread.start()
        return self

    def sample(self):
        while not self.stopped.wait(0.02):
            for node in self.cluster.nodes:
                try:
                    self.peak[node] = max(self.peak[node], node.resident())
                except (OSError, IndexError):
                    return

    def __exit__(self, *_):
        self.seconds = time.time() - self.began
        self.stopped.set()
        self.thread.join(10)

    def grown(self):
        """Returns the largest growth of any node's memory, in MiB."""
        return max(self.peak[node] - self.before[node] for node in self.cluster.nodes) / 2**20

    def lines(self, node):
        """What the node logged meanwhile."""
        return node.log()[self.logged[node] :].splitlines()
