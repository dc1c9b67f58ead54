"""`manage.py litefs_switchover [NODE]`."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand, CommandParser
from litefs_py import LitefsError

from litefs_django import conf
from litefs_django.management._errors import command_error


class Command(BaseCommand):
    """Hands the leadership over."""

    help = "Hands the leadership over to another node without failing any transaction."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds the node and --timeout."""
        parser.add_argument(
            "node", nargs="?", help="the new leader (default: the most up-to-date node)"
        )
        parser.add_argument("--timeout", type=float, default=10.0, help="seconds to wait")

    def handle(self, *args: Any, **options: Any) -> None:
        """Switches over, and prints the new leader."""
        try:
            done = conf.admin_mount().client.switchover(options["node"], options["timeout"])
        except LitefsError as error:
            raise command_error(error) from error
        said = (
            "leads now"
            if done.state == "done"
            else "was asked to lead, but had not taken over before the timeout"
        )
        self.stdout.write(f"{done.leader} {said}")
