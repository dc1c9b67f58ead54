"""The committed list of the tests that may be skipped. The file describes its own format."""

from __future__ import annotations

import re
from dataclasses import dataclass

SKIPS_FILE = "tests/allowed-skips.txt"


def matches(text: str, pattern: str) -> bool:
    """Only `*` is special, because the names of tests contain brackets."""
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text, re.DOTALL) is not None


@dataclass(frozen=True)
class AllowedSkips:
    # (test, reason), both of them patterns.
    entries: tuple[tuple[str, str], ...]

    @classmethod
    def parse(cls, text: str) -> AllowedSkips:
        entries, reason = [], None
        for line in text.splitlines():
            if not line.strip() or line.lstrip().startswith("#"):
                continue
            if not line[0].isspace():
                reason = line.strip()
            elif reason is None:
                raise ValueError(f"{SKIPS_FILE}: put a reason above the test {line.strip()}")
            else:
                entries.append((line.strip(), reason))
        return cls(tuple(entries))

    def has(self, test: str, reason: str) -> bool:
        return any(matches(test, name) and matches(reason, why) for name, why in self.entries)
