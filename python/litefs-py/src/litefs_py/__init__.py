"""SQLite on more than one machine, from Python.

    with litefs_py.connect("/litefs/app.db") as connection:
        connection.execute("INSERT INTO notes(text) VALUES (?)", ["stored by a quorum"])

Use `connect` and `run_in_transaction` for SQL, `Client` and `AsyncClient` for the HTTP API, and `Mount` for positions.
`litefs_py.node.Node` runs the daemon, and `litefs_py.settings` handles its configuration. `litefs_py.testing` is a
pytest plugin, and `litefs_py.framework` is for authors of framework adapters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from litefs_py.domain.errors import (
    AccessDenied,
    ApiError,
    BinaryNotFound,
    CommitOutcomeUnknown,
    Conflict,
    LitefsError,
    NodeDown,
    NotAllowed,
    NotFound,
    NotPrimaryError,
    QuorumLost,
    Refused,
    RestoreFailed,
    SerializationFailure,
    SettingsError,
    Unavailable,
    UnsafeMigration,
    WaitTimeout,
)
from litefs_py.domain.event import Event
from litefs_py.domain.position import Position, Token
from litefs_py.usecases.transactions import run_in_transaction

if TYPE_CHECKING:
    from litefs_py.adapters.binary import find_program
    from litefs_py.adapters.connection import Connection, connect
    from litefs_py.adapters.http.async_client import AsyncClient
    from litefs_py.adapters.http.client import Client
    from litefs_py.adapters.mount import Mount
    from litefs_py.adapters.periods import claim_period
    from litefs_py.adapters.restoring import list_backup, restore

__version__ = "0.6.0"

__all__ = [
    "AccessDenied",
    "ApiError",
    "AsyncClient",
    "BinaryNotFound",
    "Client",
    "CommitOutcomeUnknown",
    "Conflict",
    "Connection",
    "Event",
    "LitefsError",
    "Mount",
    "NodeDown",
    "NotAllowed",
    "NotFound",
    "NotPrimaryError",
    "Position",
    "QuorumLost",
    "Refused",
    "RestoreFailed",
    "SerializationFailure",
    "SettingsError",
    "Token",
    "Unavailable",
    "UnsafeMigration",
    "WaitTimeout",
    "claim_period",
    "connect",
    "find_program",
    "list_backup",
    "restore",
    "run_in_transaction",
]

# Tracebacks then show the names under which users import the exceptions.
for _name in __all__:
    if isinstance(_kind := globals().get(_name), type) and issubclass(_kind, LitefsError):
        _kind.__module__ = __name__

# These names are imported on first use, because httpx and pydantic take most of the import time.
_LAZY_IMPORTS = {
    "AsyncClient": "litefs_py.adapters.http.async_client",
    "Client": "litefs_py.adapters.http.client",
    "Connection": "litefs_py.adapters.connection",
    "Mount": "litefs_py.adapters.mount",
    "claim_period": "litefs_py.adapters.periods",
    "connect": "litefs_py.adapters.connection",
    "find_program": "litefs_py.adapters.binary",
    "list_backup": "litefs_py.adapters.restoring",
    "restore": "litefs_py.adapters.restoring",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY_IMPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_LAZY_IMPORTS[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
