"""Suggestions for misspelled settings."""

from __future__ import annotations

import difflib
from collections.abc import Iterable


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Returns the most similar known word, ignoring case."""
    by_lower = {k.lower(): k for k in known}
    found = difflib.get_close_matches(word.lower(), by_lower, n=1, cutoff=0.6)
    return by_lower[found[0]] if found else None


def unknown(word: str, known: Iterable[str]) -> str:
    """Returns the error message for an unknown setting."""
    known = sorted(known)
    near = nearest(word, known)
    return f"{word}: there is no such setting; " + (
        f"did you mean {near}?" if near else f"the settings are {', '.join(known)}"
    )
