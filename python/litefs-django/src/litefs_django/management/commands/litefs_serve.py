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
    """Replaces this process with `litefs-py serve`. It uses no models, because it runs before they are loaded."""

    help = (
        "Forms a cluster with the PEERS of LITEFS, runs this machine's node, applies the migrations once, "
        "and then runs the server."
    )
    # They run when the node is up.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds the server's command, --no-migrate and --setup."""
        parser.add_argument("server", nargs="+", help="its command and arguments, after --")
        parser.add_argument("--no-migrate", action="store_true", help="Leave migrations to you.")
        parser.add_argument(
            "--setup",
            action="append",
            default=[],
            type=shlex.split,
            metavar="COMMAND",
            help="A management command that each node runs after the migrations. It can be repeated.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Does not return."""
        messages = [*checks.check_settings(), *checks.check_databases()]
        if errors := [str(one) for one in messages if one.is_serious() and not one.is_silenced()]:
            raise CommandError("\n".join(errors))
        settings = conf.litefs()
        if settings.dev or not settings.enabled:
            raise CommandError(
                "LITEFS has DEV or ENABLED = False, which need no cluster; start the server itself"
            )
        try:
            program = str(find_program())
        except BinaryNotFound as error:
            raise CommandError(str(error)) from error
        preparation = _preparation(options)
        words = [
            program,
            "serve",
            *settings.serve_options(),
            *preparation,
            "--",
            *options["server"],
        ]
        self.stdout.flush()
        os.execv(program, words)


def _preparation(options: dict[str, Any]) -> list[str]:
    """Returns the options that check the project, migrate each database on the mount, and run the set-up commands."""
    # This is `manage.py` or `-m django`, with the options of the interpreter.
    script = sys.orig_argv[1 : len(sys.orig_argv) - len(sys.argv) + 1]
    python_path = [f"--pythonpath={options['pythonpath']}"] if options["pythonpath"] else []

    def command(*words: str) -> str:
        return shlex.join([sys.executable, *script, *words, *python_path])

    check = command("check", "--deploy", "--tag=litefs")
    aliases = [] if options["no_migrate"] else list(conf.database_names())
    if not aliases and not options["no_migrate"]:
        raise CommandError(f"no database is on the mount {conf.litefs().mount}")
    migrations = [command("migrate", "--noinput", f"--database={alias}") for alias in aliases]
    setup = [command(*words) for words in options["setup"]]
    migrate = f"--migrate={' && '.join([check, *migrations, *setup])}"
    if setup:
        # Nothing tells whether they have work to do.
        return [migrate]
    # These fail with a traceback if there is no database yet. The migration reports any real error.
    is_done = [f"{migration} --check 2>/dev/null" for migration in migrations]
    return [migrate, f"--migrate-unless={' && '.join([*is_done, check])}"]
