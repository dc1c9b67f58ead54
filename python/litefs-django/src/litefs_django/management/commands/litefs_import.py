"""`manage.py litefs_import db.sqlite3`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from litefs_py import Conflict, LitefsError
from litefs_py.framework import import_file

from litefs_django import conf
from litefs_django.management._errors import command_error


class Command(BaseCommand):
    """Imports an existing file into the cluster."""

    help = (
        "Imports an existing SQLite file into the cluster as one of DATABASES. The import is checked and atomic. "
        "If it is interrupted, run it again to resume."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds the file and --database."""
        parser.add_argument("file", type=Path)
        parser.add_argument("--database", default="default", help="the alias to import into")

    def handle(self, *args: Any, **options: Any) -> None:
        """Imports the file, and prints its size and position."""
        names = conf.database_names()
        if options["database"] not in names:
            raise CommandError(f"{options['database']} is not the alias of a database on the mount")
        name = names[options["database"]]

        def progress(done: int, size: int) -> None:
            if options["verbosity"] > 1:
                self.stdout.write(f"{done} of {size} bytes")

        try:
            if "/" in name:
                conf.mount().require()
                conf.mount().make_directory(name)
            made = import_file(conf.admin_mount().client, options["file"], name, progress)
        except Conflict as error:
            raise CommandError(
                f"there is a database {name} already; nothing was changed. If it is only the empty one that "
                f"`migrate` created, remove {conf.mount().file(name)} and import again"
            ) from error
        except LitefsError as error:
            raise command_error(error) from error
        self.stdout.write(f"{made.database}: {made.pages} pages, position {made.position}")
