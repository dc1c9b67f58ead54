"""Simulates the network of several machines: a network namespace for each, and a switch that connects them.

The switch is a bridge in a namespace of its own, so this machine's network is not touched. All of them see the same
mounts, because only the network is separate.

A cut is directed: `(a, b)` means that what a sends does not reach b. The receiver drops it silently, as a broken
switch would.
"""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import isolation
from harness.processes import run

SWITCH = "hub"
RULES = """
table inet torture {
  set blocked {
    type ipv4_addr
  }
  set lossy {
    type ipv4_addr
  }
  chain input {
    type filter hook input priority 0; policy accept;
    ip saddr @blocked drop
    ip saddr @lossy numgen random mod 100 < 25 drop
  }
}
"""


def set_link(name, state):
    """Changes a link at the switch, so that the machine behind it keeps its addresses."""
    run("ip", "-n", SWITCH, "link", "set", name, *state.split())


class Network:
    def __init__(self, names, prefix="", subnet="10.77.0"):
        """`prefix` keeps the names of the namespaces apart from those of other networks."""
        self.names, self.prefix, self.subnet = list(names), prefix, subnet
        self.cuts = set()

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
            run(*self.inside(name), "nft", RULES)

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

        def work():
            with open(f"/run/netns/{self.namespace(name)}") as file:
                isolation.call("setns", file.fileno(), isolation.CLONE_NEWNET)
            return action()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(work).result()

    # Faults

    def fill(self, name, which, others):
        """Replaces the content of a set in this node's rules with these other nodes."""
        orders = f"flush set inet torture {which}\n"
        if others:
            addresses = ", ".join(self.address(other) for other in sorted(others))
            orders += f"add element inet torture {which} {{ {addresses} }}\n"
        run(*self.inside(name), "nft", orders)

    def cut(self, cuts):
        """Cuts exactly these links, and restores all others."""
        cuts = set(cuts)
        for name in self.names:
            before = {a for a, b in self.cuts if b == name}
            after = {a for a, b in cuts if b == name}
            if before != after:
                self.fill(name, "blocked", after)
        self.cuts = cuts

    def heal(self):
        self.cut(())

    def lose(self, names):
        """Drops a quarter of the packets that arrive at these nodes."""
        for name in self.names:
            others = {other for other in self.names if other != name}
            self.fill(name, "lossy", others if name in names else ())


def between(ones, others):
    """Returns the links between the two groups of nodes, in both directions."""
    return {(a, b) for a in ones for b in others} | {(b, a) for a in ones for b in others}
