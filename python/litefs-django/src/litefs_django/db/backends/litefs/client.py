"""`manage.py dbshell` on the database that the project uses."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError
from django.db.backends.sqlite3 import client
from litefs_py import LitefsError

from litefs_django import conf

if TYPE_CHECKING:
    from litefs_django.db.backends.litefs.base import DatabaseWrapper


class DatabaseClient(client.DatabaseClient):
    """The `sqlite3` program."""

    connection: DatabaseWrapper

    def runshell(self, parameters: Any) -> None:
        """Runs the shell on the file that NAME refers to, and sets a busy timeout, because it has none by default."""
        options = self.connection.settings_dict.get("OPTIONS", {})
        timeout = options.get("timeout", conf.litefs().busy_timeout)
        name = self.connection.settings_dict["NAME"]
        if self.connection.litefs_name is not None:
            try:
                conf.mount().require()
            except LitefsError as error:
                raise CommandError(str(error)) from error
        # Django's client takes the path from the settings of its connection.
        on_file = copy.copy(self.connection)
        on_file.settings_dict = {**on_file.settings_dict, "NAME": self.connection.file_of(name)}
        busy_timeout = ["-cmd", f".timeout {round(timeout * 1000)}"]
        client.DatabaseClient.runshell(type(self)(on_file), [*busy_timeout, *parameters])
