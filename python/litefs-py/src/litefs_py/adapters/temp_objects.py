"""TEMP tables, views and triggers belong to one connection, so a reopened one lacks them.

Its statements would then silently do something else: a name would mean the table that a TEMP table had hidden, and a
trigger would no longer fire. So such a connection is not reopened.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from typing import Any

from litefs_py.domain.errors import TempObjectsLost
from litefs_py.domain.sqlite_codes import first_word

_TEMP = re.compile(r"\btemp(orary)?\b", re.IGNORECASE)


class TempObjects:
    """Whether one DB-API connection has TEMP objects. It is tracked, because a broken connection cannot be asked."""

    def __init__(self) -> None:
        self._may_exist = False

    def after(self, connection: Any, sql: str, is_script: bool = False) -> None:
        """Looks for TEMP objects after SQL that may have created one."""
        may_create = is_script or first_word(sql) == "CREATE"
        if may_create and not self._may_exist and _TEMP.search(sql):
            self._may_exist = _may_have_any(connection)

    def recount(self, connection: Any) -> None:
        """Finds out whether all were dropped. Call it outside a transaction, in the process that has connected."""
        self._may_exist = self._may_exist and _may_have_any(connection)

    def require_none(self) -> None:
        """Raises `NodeDown` if a new connection cannot replace this one."""
        if self._may_exist:
            raise TempObjectsLost(
                "the connection has ended, for example by a restart of the node or a fork, and a new one would lack "
                "its TEMP tables, views or triggers. Close it, connect again, and create them again"
            )


def _may_have_any(connection: Any) -> bool:
    try:
        with closing(connection.cursor()) as cursor:
            cursor.execute("SELECT 1 FROM sqlite_temp_master LIMIT 1")
            return bool(cursor.fetchall())
    except sqlite3.Error:
        return True
