"""`manage.py litefs_serve -- gunicorn mysite.wsgi`."""

from __future__ import annotations

import os
import shlex
import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from litefs_py import BinaryNotFound, find_program

from litefs_django import checks, conf


class Command(BaseCommand):
    """Replaces this process with `litefs-py serve`."""

    help = (
        "Forms a cluster with the PEERS of LITEFS, runs this machine's node, applies the migrations once, "
        "and then runs the server."
    )
    # The other checks may open a database, and there is no node yet.
    requires_system_checks = ["litefs"]

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds the server's command and --no-migrate."""
        parser.add_argument("server", nargs="+", help="its command and arguments, after --")
        parser.add_argument("--no-migrate", action="store_true", help="Leave migrations to you.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Does not return."""
        settings = conf.litefs()
        if settings.dev or not settings.enabled:
            raise CommandError(
                "LITEFS has DEV or ENABLED = False, which need no cluster; start the server itself"
            )
        self.check(tags=[checks.UPLOADS_TAG], include_deployment_checks=True)
        try:
            program = str(find_program())
        except BinaryNotFound as error:
            raise CommandError(str(error)) from error
        migration = [] if options["no_migrate"] else _migration_options(options["pythonpath"])
        words = [program, "serve", *settings.serve_options(), *migration, "--", *options["server"]]
        self.stdout.flush()
        os.execv(program, words)


def _migration_options(python_path: str | None) -> list[str]:
    """Returns the options that migrate each database on the mount."""
    # This is `manage.py` or `-m django`, with the options of the interpreter.
    script = sys.orig_argv[1 : len(sys.orig_argv) - len(sys.argv) + 1]
    migrate = [sys.executable, *script, "migrate", "--noinput"]
    if python_path:
        migrate.append(f"--pythonpath={python_path}")
    commands = [shlex.join([*migrate, f"--database={alias}"]) for alias in conf.database_names()]
    if not commands:
        raise CommandError(f"no database is on the mount {conf.litefs().mount}")
    # A check fails with a traceback if there is no database yet. The migration reports any real error.
    checks = [f"{command} --check 2>/dev/null" for command in commands]
    return [f"--migrate={' && '.join(commands)}", f"--migrate-unless={' && '.join(checks)}"]
