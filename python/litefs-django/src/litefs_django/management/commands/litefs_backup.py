"""`manage.py litefs_backup`."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from litefs_py import LitefsError

from litefs_django import conf
from litefs_django.management._errors import command_error


class Command(BaseCommand):
    """Brings the backup up to date."""

    help = "Waits until the backup has all that is committed, such as before a migration."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds --status and --timeout."""
        parser.add_argument(
            "--status", action="store_true", help="only show the state of the backup"
        )
        parser.add_argument(
            "--timeout", type=float, default=60.0, help="seconds to wait, at most 60"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Prints a line for each target, and fails if one reports a failure."""
        try:
            client = conf.admin_mount().client
            only_looks = options["status"]
            targets = client.status().backups if only_looks else client.backup(options["timeout"])
        except LitefsError as error:
            raise command_error(error) from error
        if not targets:
            raise CommandError("there is no backup: the node's backup.targets is empty")
        for target in targets:
            self.stdout.write(
                f"{target.url}: {target.behind_ms // 1000} s behind, "
                f"newest state: {target.stored or 'none'}, proven: {target.proven or 'never'}"
            )
        failures = [why for one in targets for why in (one.failure, one.drill_failure) if why]
        if failures:
            raise CommandError("; ".join(failures))
