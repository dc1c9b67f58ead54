"""Test databases on the mount, where a database cannot be copied as a file."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any

from django.db.backends.base.creation import BaseDatabaseCreation
from django.db.backends.sqlite3 import creation

if TYPE_CHECKING:
    from litefs_django.db.backends.litefs.base import DatabaseWrapper


class DatabaseCreation(creation.DatabaseCreation):
    """Test databases are in memory, as usual in Django, unless a TEST NAME puts them on the mount."""

    connection: DatabaseWrapper

    def _get_test_db_name(self) -> Any:
        # The type stubs leave out the private methods that a backend overrides.
        return self.connection.file_of(super()._get_test_db_name())  # type: ignore[misc]

    def _clone_test_db(self, suffix: Any, verbosity: int, keepdb: bool = False) -> None:
        """Clones the database for a process of the parallel runner, with SQLite's backup API instead of a file copy."""
        source = self.connection.settings_dict["NAME"]
        target = self.get_test_db_clone_settings(suffix)["NAME"]
        if self.is_in_memory_db(source):
            super()._clone_test_db(suffix, verbosity, keepdb)  # type: ignore[misc]
            return
        if os.access(target, os.F_OK):
            if keepdb:
                return
            os.remove(target)
        with closing(sqlite3.connect(source)) as before, closing(sqlite3.connect(target)) as after:
            before.backup(after)

    def setup_worker_connection(self, _worker_id: int) -> None:
        """Keeps a process of the parallel runner on its clone.

        Django's backend copies the clone into memory unless the process was forked, and Python 3.14 does not fork.
        """
        if self.is_in_memory_db(self.connection.settings_dict["NAME"]):
            super().setup_worker_connection(_worker_id)
        else:
            BaseDatabaseCreation.setup_worker_connection(self, _worker_id)
