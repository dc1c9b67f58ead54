"""What a case of the part `growth` is, and how it measures the daemons."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from common import Bench

from harness import Node

# No step of a case may take this many seconds.
STEP_SECONDS = 3600


@dataclass(frozen=True)
class Cost:
    """One figure of a case at one size. `goal` is text for the table, such as "ratio ≤ 11"."""

    what: str
    unit: str
    value: float
    goal: str = ""


@dataclass(frozen=True)
class Case:
    """`measure` runs with a size, and then with ten times that. It yields the same costs both times, and starts the
    cluster that it needs with `bench.fresh_cluster()`. Its name is the name of the case."""

    measure: Callable[[Bench, int], Iterable[Cost]]
    # What the size counts, such as "files".
    counts: str
    size: int
    quick_size: int

    @property
    def name(self) -> str:
        return self.measure.__name__


@dataclass
class Usage:
    """What some daemons have used together. The memory is what their private memory has grown by."""

    seconds: float = 0
    cpu_seconds: float = 0
    written_bytes: int = 0
    memory_bytes: int = 0


def usage_so_far(nodes: list[Node]) -> Usage:
    usage = Usage(seconds=time.monotonic())
    for node in nodes:
        counters = Path(f"/proc/{node.pid}/io").read_text().split()
        usage.cpu_seconds += node.cpu()
        usage.written_bytes += int(counters[counters.index("write_bytes:") + 1])
        usage.memory_bytes += node.memory_field("RssAnon")
    return usage


@contextmanager
def metered(nodes: list[Node]) -> Iterator[Usage]:
    """Gives what the nodes use during the block. The figures are there when the block has ended."""
    used, before = Usage(), usage_so_far(nodes)
    yield used
    for name, value in vars(usage_so_far(nodes)).items():
        setattr(used, name, value - getattr(before, name))
