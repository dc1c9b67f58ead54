"""Positions of databases, and tokens made of them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import quote, unquote

_WRITTEN = re.compile(r"([0-9a-f]{16})/([0-9a-f]{16})\n?")
_TOKEN_PART = re.compile(r"([^:&]+):([0-9a-f]{1,16})")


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


class Token(dict[str, int]):
    """Maps database names to the last transaction number that a client has seen.

    Transaction numbers never decrease during a database's life, so a node satisfies a token once it has reached or
    passed each number. `str(token)` is its text form, such as `app.db:1f`. JSON also takes the token itself, as an
    object. Whatever accepts a token accepts both forms.
    """

    def __init__(self, positions: Mapping[str, int] | str | None = None) -> None:
        """Raises `ValueError` for text or a mapping that is not a token."""
        super().__init__(_parse_token(positions) if isinstance(positions, str) else positions or {})
        for name, txid in self.items():
            if not isinstance(name, str) or not isinstance(txid, int) or txid < 0:
                raise ValueError(f"not a token: {name!r} has the transaction number {txid!r}")

    def __str__(self) -> str:
        return "&".join(f"{quote(name)}:{txid:x}" for name, txid in sorted(self.items()))

    def __repr__(self) -> str:
        return f"Token({dict(self)!r})"

    def joined(self, other: Mapping[str, int]) -> Token:
        """Returns a token with the higher transaction number of the two for each database."""
        both = {**self, **other}
        return Token({name: max(txid, self.get(name, 0)) for name, txid in both.items()})


def _parse_token(text: str) -> dict[str, int]:
    positions = {}
    for part in text.split("&") if text else ():
        found = _TOKEN_PART.fullmatch(part)
        if not found:
            raise ValueError(f"not a token: {text[:60]!r}")
        positions[unquote(found[1])] = int(found[2], 16)
    return positions
