"""`manage.py migrate`, made safe against a concurrent run on another node.

It holds a cluster-wide lock, which is the write lock of a dedicated database on the mount. The lock needs no cleanup,
because it is released when its holder dies. A second run waits, and then finds nothing left to do.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.management.commands import migrate
from litefs_py import NodeDown, connect
from litefs_py.framework.sql import Code, code_of

from litefs_django import conf

LOCK_DATABASE = "litefs-django-migrate.db"


class Command(migrate.Command):
    """Django's command, run by one process at a time."""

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

    def handle(self, *args: Any, **options: Any) -> Any:
        """Runs Django's command while holding the lock."""
        timeout = options.pop("lock_timeout", 300.0)
        if options["database"] not in conf.database_names():
            return super().handle(*args, **options)
        with self._cluster_lock(timeout, options["verbosity"]):
            return super().handle(*args, **options)

    @contextmanager
    def _cluster_lock(self, timeout: float, verbosity: int) -> Iterator[None]:
        mount = conf.mount()
        if mount.is_replica():
            raise CommandError(f"migrate has to run on the primary, {mount.primary()}")
        connection = connect(mount.file(LOCK_DATABASE), mount=mount, busy_timeout=1.0)
        try:
            self._wait(connection, timeout, verbosity)
            # This node must show what the previous run committed before Django reads the migration history.
            mount.barrier(30)
            yield
        finally:
            connection.rollback()
            connection.close()

    def _wait(self, connection: Any, timeout: float, verbosity: int) -> None:
        end, told = time.monotonic() + timeout, False
        while True:
            try:
                # Other nodes see a database only after its first commit.
                if not connection.execute("SELECT 1 FROM sqlite_master").fetchone():
                    connection.execute("CREATE TABLE IF NOT EXISTS held(by)")
                connection.begin()
                return
            except sqlite3.OperationalError as error:
                if code_of(error) is not Code.BUSY:
                    raise
                if time.monotonic() > end:
                    raise CommandError(
                        f"another migrate runs on a node of the cluster, for more than {timeout:g} s"
                    ) from error
            if not told and verbosity > 0:
                self.stdout.write("Another migrate runs on a node of the cluster: waiting for it.")
                told = True
