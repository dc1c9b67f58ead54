"""`manage.py litefs_restore --at TIME`."""

from __future__ import annotations

import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from litefs_py import LitefsError, restore

from litefs_django import conf


class Command(BaseCommand):
    """Restores a database of the project."""

    help = "Restores one of DATABASES from the backup: in place on all nodes, or into a file."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Which state, from where, and where to."""
        parser.add_argument("--database", default="default", help="the alias")
        state = parser.add_mutually_exclusive_group()
        state.add_argument("--at", help="such as 2026-11-29T12:00:00Z; else the newest state")
        state.add_argument("--position", help="as litefs_status shows it")
        parser.add_argument("--file", help="write this file, and leave the database as it is")
        parser.add_argument("--from", dest="url", help="the target; else the node's first one")
        parser.add_argument("--credentials", help="a file with credentials for S3")
        parser.add_argument("--key-file", help="the key of an encrypted backup")
        parser.add_argument("--force", action="store_true", help="replace what has no backup")
        parser.add_argument(
            "--noinput", "--no-input", action="store_false", dest="interactive", help="do not ask"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Says what was restored, and how to take it back."""
        name = conf.database_names().get(options["database"])
        if name is None or not conf.litefs().enabled:
            raise CommandError(f"{options['database']} is no alias of a database on the mount")
        in_place = options["file"] is None
        if in_place and options["interactive"]:
            question = f"This replaces {name} on all nodes. Type 'yes' to go on: "
            if not sys.stdin.isatty() or input(question) != "yes":
                raise CommandError("nothing was changed; --noinput restores without asking")
        passed = ("file", "at", "position", "url", "credentials", "key_file", "force")
        try:
            done = restore(
                name,
                in_place=in_place,
                api=conf.mount().api[0],
                token_file=conf.litefs().token_file,
                **{key: options[key] for key in passed},
            )
        except LitefsError as error:
            raise CommandError(str(error)) from error
        self.stdout.write(f"{done.file} has what {name} had at position {done.position}")
        if done.undo_position:
            self.stdout.write(f"To take it back, restore with --position {done.undo_position}")
