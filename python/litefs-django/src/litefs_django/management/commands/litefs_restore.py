"""`manage.py litefs_restore --at TIME`."""

from __future__ import annotations

import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from litefs_py import LitefsError, list_backup, restore

from litefs_django import conf


class Command(BaseCommand):
    """Restores a database of the project, or any path of the mount."""

    help = "Restores one of DATABASES, a file or a directory: in place on all nodes, or to a copy."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds the options for the state to restore, its source and its destination."""
        what = parser.add_mutually_exclusive_group()
        what.add_argument("--database", default="default", help="the alias")
        what.add_argument("--path", help="a file or a directory of the mount, such as MEDIA_ROOT")
        parser.add_argument("--list", action="store_true", help="only list what the backup holds")
        state = parser.add_mutually_exclusive_group()
        state.add_argument("--at", help="such as '10 minutes ago' (default: the newest state)")
        state.add_argument("--position", help="a position, as litefs_status shows it")
        parser.add_argument(
            "--file", help="write to this file or directory, and change nothing else"
        )
        parser.add_argument(
            "--from", dest="url", help="the backup target (default: the node's first one)"
        )
        parser.add_argument("--credentials", help="a file with credentials for S3")
        parser.add_argument("--key-file", help="the key of an encrypted backup")
        parser.add_argument("--force", action="store_true", help="replace what has no backup")
        parser.add_argument(
            "--noinput", "--no-input", action="store_false", dest="interactive", help="do not ask"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Restores, and prints how to undo that."""
        name = options["path"] or conf.database_names().get(options["database"])
        if name is None or not conf.litefs().enabled:
            raise CommandError(f"{options['database']} is not the alias of a database on the mount")
        if options["list"]:
            self._list(name, options)
            return
        in_place = options["file"] is None
        if in_place and options["interactive"]:
            question = f"This replaces {name} on all nodes. Type 'yes' to continue: "
            if not sys.stdin.isatty() or input(question) != "yes":
                raise CommandError("nothing was changed; --noinput restores without asking")
        passed = ("file", "at", "position", "url", "credentials", "key_file", "force")
        try:
            done = restore(
                name,
                in_place=in_place,
                api=conf.admin_mount().api[0],
                token_file=conf.litefs().token_file,
                **{key: options[key] for key in passed},
            )
        except LitefsError as error:
            raise CommandError(str(error)) from error
        state = f"at position {done.position}" if done.index is None else f"at entry {done.index}"
        self.stdout.write(f"{done.file} has what {name} had {state}")
        if done.undo_at:
            self.stdout.write(f"To undo this, restore with --at {done.undo_at}")
        elif done.undo_position:
            self.stdout.write(f"To undo this, restore with --position {done.undo_position}")

    def _list(self, path: str, options: dict[str, Any]) -> None:
        try:
            contents = list_backup(
                path,
                api=conf.admin_mount().api[0],
                token_file=conf.litefs().token_file,
                **{key: options[key] for key in ("at", "url", "credentials", "key_file")},
            )
        except LitefsError as error:
            raise CommandError(str(error)) from error
        for entry in contents.entries:
            self.stdout.write(f"{entry.kind:8} {entry.bytes:>12} {entry.path}")
