"""Finds the file permission that keeps this process from using a database. SQLite's errors do not name it."""

from __future__ import annotations

import os
import stat
from pathlib import Path


def missing_permission(database: Path) -> str | None:
    """Describes the first permission that this process lacks to write the database, or returns None."""
    files = [database, Path(f"{database}-wal"), Path(f"{database}-shm")]
    needs = [
        *((directory, os.X_OK, "enter") for directory in reversed(database.absolute().parents)),
        *((file, os.R_OK | os.W_OK, "write") for file in files),
        (database.parent, os.W_OK, "create files in"),
    ]
    for path, access, action in needs:
        try:
            found = os.stat(path)
        except OSError:
            continue
        if not os.access(path, access, effective_ids=True):
            return (
                f"user {os.geteuid()} may not {action} {path}, which belongs to user {found.st_uid} and group "
                f"{found.st_gid}, with mode {stat.S_IMODE(found.st_mode):04o}. Give this user access with chown or chmod"
            )
    return None
