"""`manage.py migrate`, made safe against a concurrent run on another node.

A second run waits for the first, and then finds nothing left to do (see `litefs_django.db.migration_lock`). If a later
application in INSTALLED_APPS has a `migrate` of its own, that is the one that runs under the lock.
"""

from __future__ import annotations

import os
from contextlib import closing
from importlib import import_module
from typing import Any

from django.apps import apps
from django.core.management import find_commands
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.core.management.commands import migrate
from django.db import connections
from litefs_py import NodeDown, connect

from litefs_django import conf
from litefs_django.db import migration_lock
from litefs_django.errors import MigrationLockLost


class Locking(BaseCommand):
    """Lets one process in the cluster run the command at a time."""

    takes_cluster_lock = True

    def add_arguments(self, parser: CommandParser) -> None:
        """Adds --lock-timeout."""
        super().add_arguments(parser)
        parser.add_argument(
            "--lock-timeout",
            type=float,
            default=300.0,
            help="Seconds to wait for a migration that runs on another node.",
        )

    def execute(self, *args: Any, **options: Any) -> Any:
        """Says what to do without a node. The system checks may open the database before `handle` does."""
        try:
            return super().execute(*args, **options)
        except NodeDown as error:
            raise CommandError(
                f"{error}\nStart this machine's node, and check LITEFS['MOUNT']. For development, set "
                'LITEFS = {"DEV": True}, or {"ENABLED": False} for plain SQLite.'
            ) from error
        except MigrationLockLost as error:
            raise CommandError(
                f"{error}. This run has stopped. A migration with atomic = False may be partly applied."
            ) from error
        except migration_lock.LockTimeout as error:
            raise CommandError(str(error)) from error

    def handle(self, *args: Any, **options: Any) -> Any:
        """Runs the command while holding the lock."""
        timeout = options.pop("lock_timeout", 300.0)
        name = conf.database_names().get(options["database"])
        only_looks = options.get("plan") or options.get("check_unapplied")
        if name is None or (only_looks and not options.get("prune")):
            return super().handle(*args, **options)
        mount = conf.mount()
        if mount.is_replica():
            raise CommandError(f"migrate has to run on the primary, {mount.primary()}")

        def on_wait() -> None:
            if options["verbosity"] > 0:
                self.stdout.write("Another migrate runs on a node of the cluster: waiting for it.")

        with migration_lock.held(mount, timeout, on_wait):
            # A run that has lost the lock may be in the middle of a commit. The database's write lock waits for that.
            if not connections[options["database"]].in_atomic_block:
                with closing(connect(name, mount=mount)) as database:
                    database.run_in_transaction(lambda _: None, timeout=timeout, retry_unknown=True)
            # This node must show what the previous run committed before Django reads the migration history.
            mount.barrier(30)
            return super().handle(*args, **options)


class Command(Locking, migrate.Command):
    """Django's command, under the lock."""


def _hidden_command() -> type[BaseCommand] | None:
    """Returns the command that would run without this application, if another application provides it."""
    configs = list(apps.get_app_configs())
    names = [config.name for config in configs]
    ours = names.index("litefs_django") if "litefs_django" in names else len(names)
    for config in configs[ours + 1 :]:
        if "migrate" in find_commands(os.path.join(config.path, "management")):
            # A module that is importing this one has no command yet.
            module = import_module(f"{config.name}.management.commands.migrate")
            return getattr(module, "Command", None)
    return None


if apps.apps_ready and (_hidden := _hidden_command()) is not None:
    _bases = (_hidden,) if issubclass(_hidden, Locking) else (Locking, _hidden)
    Command = type("Command", _bases, {"__module__": __name__})  # type: ignore[assignment,misc]
