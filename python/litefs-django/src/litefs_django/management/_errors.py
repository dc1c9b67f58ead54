"""Turns what a node answers into the error of a command."""

from __future__ import annotations

from django.core.management.base import CommandError
from litefs_py import LitefsError, NotAllowed


def command_error(error: LitefsError) -> CommandError:
    """For a request that needs the token. Says how to give it, if that is what failed."""
    if isinstance(error, NotAllowed):
        hint = "give LITEFS['TOKEN_FILE'], or the Unix socket as LITEFS['API']"
        return CommandError(f"{error}; {hint}")
    return CommandError(str(error))
