"""Positions of databases, and tokens made of them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

_WRITTEN = re.compile(r"([0-9a-f]{16})/([0-9a-f]{16})\n?")


@dataclass(frozen=True)
class Position:
    """A database's last transaction number, and the checksum of all its pages."""

    txid: int
    checksum: int

    @classmethod
    def parse(cls, text: str) -> Position:
        """Parses a position such as `000000000000001f/d431d64c31ba84c7`."""
        found = _WRITTEN.fullmatch(text)
        if not found:
            raise ValueError(f"not a position: {text[:60]!r}")
        return cls(int(found[1], 16), int(found[2], 16))

    def __str__(self) -> str:
        return f"{self.txid:016x}/{self.checksum:016x}"


class Token(Mapping[str, int]):
    """Maps database names to the last transaction number that a client has seen.

    Transaction numbers never decrease during a database's life, so a node satisfies a token once it has reached or
    passed each number.
    """

    def __init__(self, positions: Mapping[str, int] | None = None) -> None:
        self._positions = dict(positions or {})

    def __getitem__(self, name: str) -> int:
        return self._positions[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._positions)

    def __len__(self) -> int:
        return len(self._positions)

    def __repr__(self) -> str:
        return f"Token({self._positions!r})"

    def joined(self, other: Mapping[str, int]) -> Token:
        """Returns a token with the higher transaction number of the two for each database."""
        both = self._positions | dict(other)
        return Token({name: max(txid, self.get(name, 0)) for name, txid in both.items()})
