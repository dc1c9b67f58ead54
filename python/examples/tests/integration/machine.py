"""A machine with a node as the documentation has it: /litefs, /run/litefs-py/api.sock, 127.0.0.1:8008.

`unshare --mount --net python machine.py FOLDER` makes it in namespaces of its own, says `ready`, and ends with its
standard input. Two further nodes are its peers.
"""

import socket
import subprocess
import sys
import threading
from pathlib import Path

from litefs_py.cluster import Cluster

sys.path.append(str(Path(__file__).resolve().parents[4] / "tests"))
from harness.isolation import enter_own_root


def forward(port, to):
    """Forwards one loopback port to another."""
    listener = socket.create_server(("127.0.0.1", port))

    def copy(source, target):
        while piece := source.recv(65536):
            target.sendall(piece)
        target.shutdown(socket.SHUT_WR)

    def accept():
        while True:
            one = listener.accept()[0]
            other = socket.create_connection(("127.0.0.1", to))
            for pair in ((one, other), (other, one)):
                threading.Thread(target=copy, args=pair, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


def main():
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    folder = Path(sys.argv[1])
    (folder / "root").mkdir()
    enter_own_root(folder / "root", ["/litefs", "/run/litefs-py"])
    with Cluster(folder / "cluster", settings={"mount": {"group": "www-data"}}) as cluster:
        node = cluster.nodes[0]
        sockets = Path(node.socket.removeprefix("unix:")).parent
        binds = {"/litefs": node.mount.path, "/run/litefs-py": sockets}
        try:
            for path, source in binds.items():
                subprocess.run(["mount", "--bind", source, path], check=True)
            forward(8008, int(node.api.rpartition(":")[2]))
            print("ready", flush=True)
            sys.stdin.read()
        finally:
            for path in binds:
                subprocess.run(["umount", "--lazy", path], check=False)


if __name__ == "__main__":
    main()
