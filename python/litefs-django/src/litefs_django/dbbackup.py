"""The connector of django-dbbackup for our engine. Each backup records its path, so that must stay.

The package's own `SqliteBackupConnector` restores by overwriting the file NAME in 5.0 to 5.2 at least. Ours may be
relative to the mount, and is in use on other nodes.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from shutil import copyfileobj
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO

from dbbackup import settings
from dbbackup.db.base import BaseDBConnector


class Connector(BaseDBConnector):  # type: ignore[misc]
    """A dump is an SQLite file. SQLite's backup API makes it and restores it, each in one transaction."""

    extension = "sqlite3"

    def _create_dump(self) -> IO[bytes]:
        with TemporaryDirectory(dir=settings.TMP_DIR) as directory:
            path = Path(directory, "dump")
            with closing(sqlite3.connect(path)) as copy, self.connection.cursor() as cursor:
                cursor.connection.backup(copy)
            # The caller closes it. Windows could not remove the directory with an open file in it.
            dump = TemporaryFile(dir=settings.TMP_DIR)  # noqa: SIM115
            with path.open("rb") as file:
                copyfileobj(file, dump)
        dump.seek(0)
        return dump

    def _restore_dump(self, dump: IO[bytes]) -> None:
        with TemporaryDirectory(dir=settings.TMP_DIR) as directory:
            path = Path(directory, "dump")
            with path.open("wb") as file:
                copyfileobj(dump, file)
            with closing(sqlite3.connect(path)) as copy, self.connection.cursor() as cursor:
                copy.backup(cursor.connection)
