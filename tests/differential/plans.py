"""A plan says what two users do in turns. As text it is a list of steps, such as `a.create b.read a.kill`.

User `a` makes the file. The calls are the methods of a store or of `users.Session`, and these:

- `kill` ends the user's process with SIGKILL. The next call starts another one.
- `grow` writes a large entry.
- `export` begins an export on the user's node, whose client never reads. In a local directory it does nothing.
"""

import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from copiers import COPIERS
from stores import STORES

STEPS = 24
# restic takes a second for each copy, because it derives its key.
COPIES = {"cp": 6, "restic": 1}
# The owner's last call, and what a copier can do after it.
COPYING = [
    ("write", "copy"), ("close", "copy"), ("kill", "copy"), ("close", "copy_file"), ("close", "put_back"),
]  # fmt: skip
COPIER_CALLS = tuple({call for _, call in COPYING})


class Step(NamedTuple):
    user: str
    call: str

    def __str__(self) -> str:
        return f"{self.user}.{self.call}"


def parse(text: str) -> tuple[Step, ...]:
    return tuple(Step(*word.split(".")) for word in text.split())


@dataclass(frozen=True)
class Plan:
    # The programs of `a` and `b`, such as "turso+sqlite".
    pair: str
    # With 2, `b` is on another node than `a`.
    nodes: int
    # "direct", or "bound" if `b` has only the file, as a container does.
    access: str
    steps: tuple[Step, ...]

    @property
    def programs(self) -> dict[str, str]:
        return dict(zip("ab", self.pair.split("+"), strict=True))

    def __str__(self) -> str:
        return repr((self.pair, self.nodes, self.access, " ".join(map(str, self.steps))))


def beginning(owner: str, chance: random.Random) -> str:
    choices = ["create", "create close", "bring"]
    if owner == "sqlite":
        choices += ["bring flip read close flip", "create grow export"]
    return chance.choice(choices)


def own_calls(program: str, count: int, chance: random.Random) -> list[str]:
    calls = chance.choices([*STORES[program].CALLS, "close", "kill"], k=count)
    return calls + ["close"] * (chance.random() < 0.25)


def turns(a: str, b: str, chance: random.Random) -> Iterator[tuple[str, list[str]]]:
    """Yields a user and its calls."""
    if b not in COPIERS:
        for _ in range(STEPS // 2):
            user, program = chance.choice([("a", a), ("b", b)])
            # On a disk too, an idle connection with a rollback journal would miss Turso's commits, and overwrite them.
            must_reopen = program == "sqlite" and "turso" in (a, b)
            yield user, ["close"] * must_reopen + own_calls(program, chance.randint(1, 3), chance)
        return
    for _ in range(COPIES[b]):
        last, copy = chance.choice(COPYING)
        yield "a", [*own_calls(a, STEPS // 2 // COPIES[b], chance), last]
        yield "b", [copy]


def for_a_bound_file(
    programs: list[str], all_turns: Iterable[tuple[str, list[str]]]
) -> Iterator[tuple[str, list[str]]]:
    """Adds the steps without which a disk would lose entries too, because the users do not share the files beside the
    bound one. A killed program recovers its own WAL. Those that rely on a shared file there close after each turn."""
    must_close = "lmdb" in programs or "lmdb_writemap" in programs or programs[1] in COPIERS
    for user, calls in all_turns:
        if "wal" in calls and not must_close:
            must_close = True
            yield "b" if user == "a" else "a", ["close"]
        calls = " ".join(calls).replace("kill", "kill read").split()
        yield user, calls + ["close"] * (must_close and calls[-1] not in ("close", *COPIER_CALLS))


def random_plan(pair: str, nodes: int, access: str, seed: int) -> Plan:
    chance = random.Random(f"{pair} {nodes} {access} {seed}")
    a, b = pair.split("+")
    chosen = [("a", beginning(a, chance).split()), *turns(a, b, chance)]
    if access == "bound":
        chosen = for_a_bound_file([a, b], chosen)
    steps = tuple(Step(user, call) for user, calls in chosen for call in calls)
    return Plan(pair, nodes, access, steps)
