"""Tracks what a request wrote and committed.

A backend reports with `wrote` and `Commits`, and a middleware collects with `watching`.
"""

from litefs_py.usecases.writes import Commits, Written, committed, raised, watching, wrote

__all__ = ["Commits", "Written", "committed", "raised", "watching", "wrote"]
