"""Network partitions and packet loss, made with nft rules in each node's namespace.

A cut is directed: `(a, b)` means that what a sends does not reach b. The receiver drops it silently, as a broken
switch would.
"""

from harness.network import Network
from harness.processes import run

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


class PartitionedNetwork(Network):
    def __init__(self, names):
        super().__init__(names)
        self.cuts = set()

    def make(self):
        super().make()
        for name in self.names:
            run(*self.inside(name), "nft", RULES)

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
