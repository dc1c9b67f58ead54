"""Reads, checks and writes the daemon's configuration file."""

from litefs_py.adapters.config.files import check, load, parse, render, save
from litefs_py.adapters.config.models import Config

__all__ = ["Config", "check", "load", "parse", "render", "save"]
