"""Tracks which databases a request wrote. A backend calls `wrote`, and a middleware collects with `watching`."""

from litefs_py.usecases.writes import watching, wrote

__all__ = ["watching", "wrote"]
