"""The pragmas that belong to one connection and decide what its statements do.

A connection that is reopened has to get them again, or it would silently stop enforcing foreign keys, for example.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing

# See https://www.sqlite.org/pragma.html.
_READABLE = (
    "busy_timeout", "cell_size_check", "foreign_keys", "ignore_check_constraints", "legacy_alter_table",
    "query_only", "recursive_triggers", "reverse_unordered_selects", "secure_delete", "trusted_schema",
)  # fmt: skip
# The query for the value of each.
_QUERIES = {
    **{name: f"PRAGMA {name}" for name in _READABLE},
    "case_sensitive_like": "SELECT 'a' NOT LIKE 'A'",
}
_SETTING = re.compile(rf"\b({'|'.join(_QUERIES)})\W*[=(]", re.IGNORECASE)


def values_after(connection: sqlite3.Connection, sql: str) -> dict[str, int]:
    """Returns the values of those that the SQL may have set.

    SQLite is asked, because the text does not tell: `PRAGMA foreign_keys` has no effect in a transaction.
    """
    names = {name.lower() for name in _SETTING.findall(sql)}
    with closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        return {name: cursor.execute(_QUERIES[name]).fetchall()[0][0] for name in names}
