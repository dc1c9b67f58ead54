"""Signals for what changes in the cluster, whichever node or program has changed it.

`database_changed` has `alias`, `position` (none if the database is gone) and `event`. It is sent after each
transaction in a database of this project, when a new query on this node sees it. It is also sent for each database when
this process begins to listen, and after events were missed. `cluster_changed` has `event`, for every other event.

One thread in each process sends them, in order. The first request starts it, if a signal has receivers.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from typing import Any

from django.db import close_old_connections
from django.dispatch import Signal
from litefs_py import Event, LitefsError

from litefs_django import conf

database_changed = Signal()
cluster_changed = Signal()

logger = logging.getLogger(__name__)

_RETRY_SECONDS = 2.0

# The key is the process ID, because a forked child has none of its parent's threads.
_threads: dict[int, threading.Thread] = {}


def listen(**_: Any) -> None:
    """Starts the thread, unless it runs. A process that serves no requests calls this itself."""
    if os.getpid() in _threads or not (database_changed.receivers or cluster_changed.receivers):
        return
    if conf.litefs().enabled:
        thread = threading.Thread(target=_follow, name="litefs-signals", daemon=True)
        if _threads.setdefault(os.getpid(), thread) is thread:
            thread.start()


def _follow() -> None:
    aliases = conf.database_names()
    has_failed = False
    while True:
        try:
            for event in conf.mount().client.events(aliases.values()):
                has_failed = False
                _send(event, aliases)
        except LitefsError as error:
            if not has_failed:
                logger.warning("cluster signals are paused until the node answers: %s", error)
            has_failed = True
            time.sleep(_RETRY_SECONDS)


def _send(event: Event, aliases: dict[str, str]) -> None:
    """Django logs what a receiver raises. A receiver's connections are treated like those of a request."""
    positions = event.databases
    for alias, name in aliases.items():
        if event.type == "state" or name == event.database:
            position = positions.get(name)
            database_changed.send_robust(None, alias=alias, position=position, event=event)
    if event.database is None:
        cluster_changed.send_robust(None, event=event)
    close_old_connections()
