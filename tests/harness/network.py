"""Simulates the network of several machines: a network namespace for each, and a switch that connects them.

The switch is a bridge in a namespace of its own, so this machine's network is not touched. All of them see the same
mounts, because only the network is separate.
"""

import ctypes
import threading
from pathlib import Path

from harness.processes import run

CLONE_NEWNET = 0x40000000
SWITCH = "hub"


class Network:
    def __init__(self, names, prefix="", subnet="10.77.0"):
        """`prefix` keeps the names of the namespaces apart from those of other networks."""
        self.names, self.prefix, self.subnet = list(names), prefix, subnet

    def namespace(self, name):
        return self.prefix + name

    def address(self, name):
        return f"{self.subnet}.{self.names.index(name) + 1}"

    def make(self):
        def ip(name, *arguments):
            run("ip", "-n", self.namespace(name), *arguments)

        for name in [SWITCH, *self.names]:
            run("ip", "netns", "add", self.namespace(name))
            ip(name, "link", "set", "lo", "up")
        ip(SWITCH, "link", "add", "br0", "type", "bridge")
        ip(SWITCH, "link", "set", "br0", "up")
        for name in self.names:
            other_end = ["peer", "name", name, "netns", self.namespace(SWITCH)]
            ip(name, "link", "add", "eth0", "type", "veth", *other_end)
            ip(name, "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
            ip(name, "link", "set", "eth0", "up")
            ip(SWITCH, "link", "set", name, "master", "br0", "up")

    def clear(self):
        for name in [*self.names, SWITCH]:
            if Path(f"/run/netns/{self.namespace(name)}").exists():
                run("ip", "netns", "del", self.namespace(name), check=False)

    def inside(self, name):
        """Returns a command prefix that enters this namespace. It avoids `ip netns exec`, which hides the mounts
        that are made inside."""
        return ["nsenter", f"--net=/run/netns/{self.namespace(name)}"]

    def call_inside(self, name, action):
        """Calls `action` in a thread in this namespace, and returns the result. A socket belongs to the namespace in
        which it was created."""
        answer = []

        def work():
            libc = ctypes.CDLL(None, use_errno=True)
            with open(f"/run/netns/{self.namespace(name)}") as file:
                if libc.setns(file.fileno(), CLONE_NEWNET):
                    answer.append(OSError(ctypes.get_errno(), f"setns {name}"))
                    return
            try:
                answer.append(action())
            except OSError as error:
                answer.append(error)

        thread = threading.Thread(target=work)
        thread.start()
        thread.join(120)
        if isinstance(answer[0], OSError):
            raise answer[0]
        return answer[0]
