"""Turns what a node answers into the error of a command."""

from __future__ import annotations

from django.core.management.base import CommandError
from litefs_py import LitefsError, NotAllowed


def command_error(error: LitefsError) -> CommandError:
    """Converts the error of a request that needs the token, with a hint if the token was the problem."""
    if isinstance(error, NotAllowed):
        hint = "set LITEFS['TOKEN_FILE'], or set LITEFS['API'] to the Unix socket"
        return CommandError(f"{error}; {hint}")
    return CommandError(str(error))
