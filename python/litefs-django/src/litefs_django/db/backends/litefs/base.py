"""Django's SQLite backend, adapted to a node's mount.

- A relative NAME is a database on the mount or, without a node, in the configured directory.
- It uses WAL mode and a busy timeout that outlasts a failover. BEGIN IMMEDIATE prevents "database is locked"
  in the middle of a transaction.
- After a restart of the daemon or a fork, a connection is reopened as soon as no transaction is open. With TEMP
  objects, it raises `NodeDown` instead, until it is closed.
- With `engine: litefs`, transactions on a replica are DEFERRED and read-only.
- It raises the specific errors of `litefs_django.errors`.

A connection's *device* is the mount's `st_dev` when it was opened, or 0 if the database is not on
the mount. A restarted daemon mounts anew, so a different number reveals the restart.

`raw` is always the `sqlite3` connection underneath, a `Connection` with these further fields:

- `device`, and `process`, the id of the process that opened it.
- `is_replica`, a function that looks up the node's present role. It is None unless the connection
  tracks the role. `replica` is the role for which `PRAGMA query_only` was last set.
- `began` and `committing`: when the last statement began, and whether it may have committed.
- `reads`, the queries of a DEFERRED transaction. They are repeated and compared if its first write
  has to restart it with the write lock.
- `temp_objects`, which knows whether it has TEMP tables, views or triggers.
- `commits`, which tells the middleware whether the request may have committed.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db.backends.sqlite3 import base
from django.db.utils import DatabaseError, DatabaseErrorWrapper
from django.utils.functional import cached_property
from litefs_py import AccessDenied, LitefsError, SettingsError
from litefs_py.framework import make_folder
from litefs_py.framework.sql import (
    TempObjects,
    catch_up,
    prepare,
    reason_to_reopen,
    retain_if_inherited,
)

from litefs_django import conf
from litefs_django.db.backends.litefs.client import DatabaseClient
from litefs_django.db.backends.litefs.connection import Connection, Cursor
from litefs_django.db.backends.litefs.creation import DatabaseCreation
from litefs_django.db.transaction import mode_to_begin
from litefs_django.errors import of_django, raised


class DatabaseWrapper(base.DatabaseWrapper):
    """One alias of DATABASES."""

    client_class = DatabaseClient
    creation_class = DatabaseCreation
    # The device of the last connection that was opened, or 0.
    _previous_device = 0
    # Whether OPTIONS sets `transaction_mode`.
    _has_own_mode = False

    # Names and paths

    @property
    def litefs_name(self) -> str | None:
        """The database's name on the mount, or None if it is in memory or elsewhere, or if there is no node."""
        name = str(self.settings_dict["NAME"])
        if not conf.litefs().enabled or self.is_in_memory_db():
            return None
        if Path(name).parent == Path("."):
            return name
        return conf.relative_name(name) or conf.name_within(self._directory(), Path(name))

    def file_of(self, name: Any) -> Any:
        """Returns the file that a NAME refers to."""
        text = str(name)
        if not text or self.creation.is_in_memory_db(name) or text.startswith("file:"):
            return name
        return text if os.path.isabs(text) else str(self._directory() / text)

    def _directory(self) -> Path:
        settings = conf.litefs()
        return conf.mount().path if settings.enabled else settings.folder

    def make_directory(self) -> None:
        """Creates the directory of a NAME such as "site/db.sqlite3". The caller has checked that the node is mounted."""
        name = self.litefs_name or conf.relative_name(str(self.settings_dict["NAME"]))
        if name is None or "/" not in name:
            return
        with self._as_wrong_setting():
            conf.mount().make_directory(name)

    @contextmanager
    def _as_wrong_setting(self) -> Iterator[None]:
        try:
            yield
        except (AccessDenied, SettingsError) as error:
            raise ImproperlyConfigured(f"DATABASES[{self.alias!r}]: {error}.") from error

    # Opening and closing

    def connect(self) -> None:
        """Connects. The TEMP objects that receivers of `connection_created` make do not count, as each connection gets them."""
        super().connect()
        if self.connection is not None:
            self.connection.temp_objects = TempObjects()

    def get_connection_params(self) -> Any:
        """Returns Django's parameters, with the file on the mount."""
        params = super().get_connection_params()
        # Django before 5.1 passes these options to sqlite3, which rejects them.
        params.pop("transaction_mode", None)
        mode = self.settings_dict["OPTIONS"].get("transaction_mode")
        self._has_own_mode = bool(mode)
        self.transaction_mode = (mode or "IMMEDIATE").upper()
        # The user's init commands. Django 5.1 and later would run them before our pragmas, and
        # older versions not at all. So `get_new_connection` runs them, after the pragmas.
        init = params.pop("init_command", None) or ";".join(getattr(self, "init_commands", []))
        self._last_commands: list[str] = init.split(";")
        self.init_commands: list[str] = []
        params["database"] = self.file_of(params["database"])
        params.setdefault("timeout", conf.litefs().busy_timeout)
        params["factory"] = Connection
        return params

    def get_new_connection(self, conn_params: Any) -> Any:
        """Opens and prepares a connection, after checking that the node is mounted."""
        # 1. Check the location. `name` is None for a plain SQLite database, which is not on the
        # mount. It has no device and no role, and the node cannot explain its errors.
        name = self.litefs_name
        if name is None:
            self._require_place()
        device = 0 if name is None else conf.mount().before_connecting()
        if name is not None:
            with self._as_wrong_setting():
                conf.mount().require_database(name)
        if name is None and not conf.litefs().enabled:
            make_folder(conf.litefs().folder)
        self.make_directory()
        # 2. Open it, and run our pragmas and then the user's commands.
        began = time.time()
        raw = None
        replica = False
        try:
            # Whether the connection tracks the node's role. Only LiteFS has a single writer.
            follows = (
                name is not None and conf.litefs().query_only and conf.mount().has_one_writer()
            )
            replica = name is not None and conf.mount().is_replica()
            raw = super().get_new_connection(conn_params)
            raw.opened(name or str(self.settings_dict["NAME"]), device)
            if not self.is_in_memory_db():
                isolation = raw.isolation_level
                raw.isolation_level = None
                # Switching to WAL mode is a write.
                prepare(raw, synchronous=conf.litefs().synchronous, wal=not replica)
                raw.isolation_level = isolation
            for command in self._last_commands:
                if command.strip():
                    raw.execute(command)
            # 3. Make it read-only on a replica.
            if follows:
                raw.follow_role(replica)
                raw.is_replica = conf.mount().is_replica
            if name is not None:
                # 4. A restarted daemon may show older data than the previous connection saw. In
                # that case, wait briefly until the node shows all that is committed.
                catch_up(conf.mount(), self._previous_device, device)
        except BaseException as error:
            if raw is not None:
                raw.close()
            if name is not None and isinstance(error, sqlite3.Error):
                # The node may know the cause. `False` says that no commit was under way.
                better = conf.mount().explain(error, name, device, began, False, replica)
                if better is not None:
                    raise better from error
            raise
        self._previous_device = device
        return raw

    def _require_place(self) -> None:
        """Refuses a database outside the mount. The system checks do so too, but a server does not run them."""
        name = str(self.settings_dict["NAME"])
        # Test databases, and the parallel runner's copies beside them, may be anywhere. Their names
        # begin with `test`. Without a test name, "file:" stands in, which is exempt anyway.
        test = os.path.splitext(str(self.settings_dict.get("TEST", {}).get("NAME") or "file:"))[0]
        # Whether the name is exempt from the check.
        local = name.startswith(("file:", test)) or self.is_in_memory_db()
        if (
            conf.litefs().enabled
            and not local
            and "litefs.E002" not in settings.SILENCED_SYSTEM_CHECKS
        ):
            raise ImproperlyConfigured(
                f"DATABASES[{self.alias!r}]: {name} is not on the mount {self._directory()}, so no other node "
                f"would have it. Use only the name, {Path(name).name!r}."
            )

    def _cursor(self, name: Any = None) -> Any:
        """Returns a cursor. Between transactions, it first replaces an outdated connection."""
        raw = self.connection
        if raw is not None and not self._in_transaction(raw) and not self._is_current(raw):
            # A new connection would lack the TEMP objects. So check whether any still exist, which
            # a forked child cannot, and raise `NodeDown` if they may.
            if raw.process == os.getpid():
                raw.temp_objects.recount(raw)
            with self.wrap_database_errors:
                raw.temp_objects.require_none()
            autocommit = self.autocommit
            self.close()
            self.ensure_connection()
            if self.autocommit != autocommit:
                self.set_autocommit(autocommit)
        # The type stubs leave out the private methods that a backend overrides.
        return super()._cursor(name)  # type: ignore[misc]

    def _in_transaction(self, raw: Connection) -> bool:
        """Includes transactions after `set_autocommit(False)`, but not those that a parent process began."""
        if self.in_atomic_block:
            return True
        try:
            return raw.process == os.getpid() and raw.in_transaction
        except sqlite3.ProgrammingError:
            # The connection is closed.
            return False

    def _is_current(self, raw: Connection) -> bool:
        """False after a fork, a close, a restart of the daemon, or the promotion of a replica."""
        if raw.process != os.getpid():
            return False
        try:
            # This raises if the connection is closed.
            _ = raw.total_changes
        except sqlite3.ProgrammingError:
            return False
        return not raw.device or reason_to_reopen(conf.mount(), raw.device, raw.replica) is None

    def is_usable(self) -> bool:
        """Returns whether the next request may use the connection."""
        return self.connection is not None and self._is_current(self.connection)

    def _close(self) -> None:
        raw = self.connection
        # A forked child keeps its parent's connection open, as closing it could remove its files.
        if raw is not None and not retain_if_inherited(raw, raw.process):
            # If the mount is gone, this may fail, but it still closes the connection.
            with suppress(sqlite3.Error):
                raw.close()

    # Statements

    def create_cursor(self, name: Any = None) -> Any:
        """Returns a cursor that reports its statements to the connection."""
        return self.connection.cursor(factory=Cursor)

    def _start_transaction_under_autocommit(self) -> None:
        """Begins the transaction of an `atomic` block."""
        mode = mode_to_begin(self.transaction_mode if self._has_own_mode else None)
        raw = self.connection
        if raw is not None and raw.is_replica is not None and raw.is_replica():
            # On a replica the write lock is useless, and holding it stops replication.
            mode = "DEFERRED"
        self.cursor().execute(f"BEGIN {mode}")
        if mode == "DEFERRED":
            self.connection.begin_to_read()
        else:
            self.connection.reads = None

    def _commit(self) -> Any:
        if self.connection is not None:
            self.connection.before_commit()
        return super()._commit()  # type: ignore[misc]

    def _rollback(self) -> Any:
        try:
            return super()._rollback()  # type: ignore[misc]
        except DatabaseError:
            raw = self.connection
            if not raw.device or not conf.mount().stale(raw.device):
                raise
            # The mount is gone, so nothing was committed. The next statement opens a new connection.
            with suppress(sqlite3.Error):
                raw.close()

    @cached_property
    def wrap_database_errors(self) -> Any:
        """Translates SQLite's exceptions to Django's, or to ours if the node knows the cause."""
        return ErrorWrapper(self)


class ErrorWrapper(DatabaseErrorWrapper):
    """Asks the node for the cause of an error before Django translates it."""

    wrapper: DatabaseWrapper

    def __exit__(self, exc_type: Any, exc_value: Any, traceback: Any) -> None:
        """Raises the translated exception."""
        better = self._better(exc_value) if exc_value is not None else None
        if better is not None:
            self.wrapper.errors_occurred = True
            raise better.with_traceback(traceback) from exc_value
        super().__exit__(exc_type, exc_value, traceback)

    def _better(self, error: BaseException) -> LitefsError | None:
        """Returns our error for this one as a Django exception, or None if the cause is unknown.

        `of_django` converts the error, and `raised` records it for the middleware.
        """
        if isinstance(error, LitefsError):
            return raised(of_django(error))
        raw = self.wrapper.connection
        if not isinstance(error, sqlite3.OperationalError) or raw is None or not raw.device:
            return None
        found = conf.mount().explain(
            error, raw.name, raw.device, raw.began, raw.committing, raw.replica
        )
        raw.commits.failed(found or error)
        return raised(of_django(found)) if found is not None else None
