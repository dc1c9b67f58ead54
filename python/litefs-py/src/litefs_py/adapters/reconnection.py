"""When a connection has to be reopened, and what to do before the new one is used.

`litefs_py.Connection`, the Django backend and the SQLAlchemy engines all follow these rules. Each remembers the ID of
the process that opened a connection, and the device number that `Mount.before_connecting` returned for it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from enum import Enum

from litefs_py.adapters.mount import Mount
from litefs_py.domain.errors import LitefsError

_CATCH_UP_SECONDS = 2.0

_inherited: list[object] = []


class ReopenReason(Enum):
    """Why a connection must not start another transaction."""

    RESTARTED = "the daemon was restarted"
    # LiteFS may have opened the file read-only.
    PROMOTED = "the connection was opened while this node was a replica"


def reason_to_reopen(mount: Mount, device: int, replica: bool) -> ReopenReason | None:
    """Returns why a connection has to be replaced, or None. Call it only between transactions.

    `device` is 0 if it is unknown. `replica` says whether the connection was made read-only for a replica.
    """
    if mount.enabled and device and mount.stale(device):
        return ReopenReason.RESTARTED
    if replica and not mount.is_replica():
        return ReopenReason.PROMOTED
    return None


def retain_if_inherited(connection: object, process: int) -> bool:
    """Returns whether another process opened the connection. The caller must then neither use nor close it.

    Closing it in a forked child could remove files that the parent uses, so it is referenced until the child exits.
    """
    if process == os.getpid():
        return False
    _inherited.append(connection)
    return True


def catch_up(mount: Mount, previous_device: int, device: int) -> None:
    """Waits for a barrier if the daemon was restarted since the previous connection, whose device is 0 if there was none.

    A daemon that has just started may show older data than the previous one did. If the barrier fails, for example
    without a quorum, the connection reads what the node has.
    """
    if previous_device not in (0, device):
        with suppress(LitefsError):
            mount.barrier(_CATCH_UP_SECONDS)
