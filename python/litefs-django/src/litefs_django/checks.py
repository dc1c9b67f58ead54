"""System checks, under a tag of their own: `manage.py check --tag litefs`.

A node replicates with one of two *engines*: the embedded one or LiteFS. The *backend* is our
database backend, which Django's setting ENGINE names (`engines.OURS`). It puts a relative NAME on
the mount, so such a name counts as being there only with that backend.

`check_settings` returns a list of errors, so `if check_settings()` means that the settings are
invalid. The other checks then report nothing.

| id | |
|---|---|
| litefs.E001 | a wrong setting |
| litefs.E002 | a database that is not on the mount |
| litefs.E003 | options that contradict the backend |
| litefs.E004 | a database in a directory, with LiteFS as the engine |
| litefs.E005 | uploads on the mount, with LiteFS as the engine |
| litefs.W001 | a busy timeout that is shorter than a failover |
| litefs.W002 | the middleware is missing, or not the first |
| litefs.W003 | transactions that begin DEFERRED |
| litefs.W004 | the node does not answer (with --deploy) |
| litefs.W005 | the node is not ready (with --deploy) |
| litefs.W006 | no database is on the mount (with --deploy) |
| litefs.W007 | uploads are stored outside the mount (with --deploy, and in `litefs_serve`) |
| litefs.W008 | another application hides our `migrate` |

W007 and W008 are errors, because data is at stake. Their ids must stay, since projects name them in
SILENCED_SYSTEM_CHECKS.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured
from django.core.files.storage import FileSystemStorage, default_storage
from django.core.management import get_commands, load_command_class
from django.db.models import FileField
from litefs_py import LitefsError
from litefs_py.framework import LITEFS_HOLDS_ONLY

from litefs_django import conf, engines

MIDDLEWARE = "litefs_django.middleware.LitefsMiddleware"
OTHER_STORAGE = f"Use a storage that all nodes share, such as a bucket. {LITEFS_HOLDS_ONLY}."
# A failover takes up to a second, and other writers may be queued first.
LEAST_BUSY_TIMEOUT = 2.0


def check_settings(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks the LITEFS setting."""
    try:
        conf.litefs()
    except ImproperlyConfigured as error:
        hint = "docs/reference/python-settings.md lists them all."
        lines = str(error).removeprefix("LITEFS: ").split("\n")
        return [Error(f"LITEFS: {line}", hint=hint, id="litefs.E001") for line in lines]
    return []


def check_databases(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks the entries of DATABASES that use this backend."""
    if check_settings():
        return []
    found: list[CheckMessage] = []
    for alias, database in settings.DATABASES.items():
        if engines.uses_our_backend(database):
            found += _check_database(alias, database)
    return found


def _check_database(alias: str, database: dict[str, Any]) -> list[CheckMessage]:
    found: list[CheckMessage] = []
    options = database.get("OPTIONS", {})
    name = str(database.get("NAME", ""))
    where = f"DATABASES[{alias!r}]"
    path = Path(name)
    # With LITEFS["DEV"], a development node has its mount in a directory of its own. That is not
    # looked up here, because `conf.mount()` would start the node.
    on_mount = conf.relative_name(name) or conf.name_within(conf.litefs().mount, path)
    elsewhere = path.parent != Path(".") and not on_mount
    if conf.litefs().enabled and elsewhere and ":memory:" not in name and "mode=memory" not in name:
        hint = f'Use only the name, "{path.name}". The backend adds the path of the mount.'
        found.append(Error(f"{where}: {name} is not on the mount", hint=hint, id="litefs.E002"))
    init = str(options.get("init_command", "")).lower().replace(" ", "")
    for pragma in ("journal_mode=", "locking_mode=exclusive"):
        if pragma in init and "journal_mode=wal" not in init:
            hint = (
                "Leave it out: the engine sets WAL, and the node refuses what it cannot replicate."
            )
            message = f"{where}: init_command sets {pragma.split('=')[0]}"
            found.append(Error(message, hint=hint, id="litefs.E003"))
    timeout = options.get("timeout", conf.litefs().busy_timeout)
    if timeout < LEAST_BUSY_TIMEOUT:
        message = f"{where}: a busy timeout of {timeout} s is shorter than a failover"
        hint = f"Use at least {LEAST_BUSY_TIMEOUT:g} s, so that SQLite waits for a new leader instead of failing."
        found.append(Warning(message, hint=hint, id="litefs.W001"))
    if str(options.get("transaction_mode") or "IMMEDIATE").upper() == "DEFERRED":
        message = f"{where}: transactions begin DEFERRED"
        hint = "A transaction that reads and then writes can fail if another one wrote first. Remove transaction_mode."
        found.append(Warning(message, hint=hint, id="litefs.W003"))
    return found


def check_engine(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks that the project keeps nothing on the mount that LiteFS cannot hold, if that is the engine."""
    if check_settings() or not conf.is_engine_litefs():
        return []
    found: list[CheckMessage] = []
    for alias, database in settings.DATABASES.items():
        name = _name_on_mount(database)
        if name is not None and "/" in name:
            message = f"DATABASES[{alias!r}]: {name} is in a directory of the mount"
            hint = f"Name it {Path(name).name!r}. {LITEFS_HOLDS_ONLY}."
            found.append(Error(message, hint=hint, id="litefs.E004"))
    for directory in sorted(filter(conf.is_on_mount, _upload_directories())):
        message = f"uploads cannot be stored in {directory}"
        found.append(Error(message, hint=OTHER_STORAGE, id="litefs.E005"))
    return found


def _name_on_mount(database: dict[str, Any]) -> str | None:
    """Returns the database's path relative to the configured mount, or None if it is elsewhere."""
    name = str(database.get("NAME", ""))
    relative = conf.relative_name(name) if database.get("ENGINE") == engines.OURS else None
    return relative or conf.name_within(conf.litefs().mount, Path(name))


def check_middleware(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks that the middleware is installed first."""
    if check_settings() or not conf.litefs().enabled:
        return []
    is_used = any(map(engines.uses_our_backend, settings.DATABASES.values()))
    listed = list(settings.MIDDLEWARE)
    if not is_used or (listed and listed[0] == MIDDLEWARE):
        return []
    what = "is not the first of MIDDLEWARE" if MIDDLEWARE in listed else "is not in MIDDLEWARE"
    hint = "Put it first, so that it sees the writes of other middleware and can answer 503 while the node is down."
    return [Warning(f"{MIDDLEWARE} {what}", hint=hint, id="litefs.W002")]


def check_migrate(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks that `manage.py migrate` takes the cluster's lock."""
    app = get_commands()["migrate"]
    if app == "litefs_django" or check_settings() or not conf.litefs().enabled:
        return []
    # The other application's command may be derived from ours.
    command = load_command_class(app, "migrate") if isinstance(app, str) else app
    if getattr(command, "takes_cluster_lock", False):
        return []
    message = f"{app} hides the migrate command of litefs_django, so two nodes can apply a migration twice"
    hint = f"List litefs_django before {app} in INSTALLED_APPS. Its command then runs the other one under the lock."
    return [Error(message, hint=hint, id="litefs.W008")]


def check_replication(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks that the project keeps a database on the mount. It runs only with `--deploy`."""
    if check_settings():
        return []
    if not conf.litefs().enabled:
        message = "no database is on the mount, because LITEFS['ENABLED'] is False"
        hint = "Set LITEFS = {'MOUNT': '/litefs'} in production."
        return [Warning(message, hint=hint, id="litefs.W006")]
    try:
        mount = conf.mount().path
    except LitefsError:
        # `check_node` reports that.
        return []
    if any(_is_replicated(database, mount) for database in settings.DATABASES.values()):
        return []
    message = f"no database is on the mount {mount}, so none is replicated"
    hint = (
        f"Set NAME to a full path in {mount}, and check that no later setting replaces DATABASES."
    )
    return [Warning(message, hint=hint, id="litefs.W006")]


def check_uploads(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks that the project keeps its uploads on the mount. It runs with `--deploy`, and in `litefs_serve`."""
    if check_settings() or not conf.litefs().enabled:
        return []
    try:
        mount = conf.mount().path
    except LitefsError:
        # `check_node` reports that.
        return []
    hint = (
        OTHER_STORAGE
        if conf.is_engine_litefs()
        else "Set MEDIA_ROOT to a directory on the mount, or use a storage that all nodes share."
    )
    return [
        Error(
            f"uploads in {directory} are not on the mount {mount}, so no other node has them",
            hint=hint,
            id="litefs.W007",
        )
        for directory in sorted(_upload_directories())
        if not _is_within(mount, directory)
    ]


def _is_replicated(database: dict[str, Any], mount: Path) -> bool:
    """Whether a database of any backend is a file on the mount, even if NAME is a `file:` URI."""
    name = str(database.get("NAME") or ":memory:")
    if name == ":memory:" or "mode=memory" in name:
        return False
    if database.get("ENGINE") == engines.OURS and conf.relative_name(name):
        return True
    return _is_within(mount, name.removeprefix("file:"))


def _is_within(mount: Path, path: str) -> bool:
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(mount))


def _upload_directories() -> set[str]:
    """Returns the directories of the project's local storages. A project without uploads has none."""
    fields = (field for model in apps.get_models() for field in model._meta.fields)
    storages = [field.storage for field in fields if isinstance(field, FileField)]
    if settings.MEDIA_ROOT:
        storages.append(default_storage)
    found = set()
    for storage in storages:
        # A storage whose package is missing fails when it is first used.
        with suppress(ImproperlyConfigured):
            if isinstance(storage, FileSystemStorage):
                found.add(str(storage.location))
    return found


def check_node(app_configs: Any = None, **_: Any) -> list[CheckMessage]:
    """Checks the node. It runs only with `--deploy`, because it sends a request."""
    if check_settings() or not conf.litefs().enabled:
        return []
    try:
        conf.mount().require()
        health = conf.mount().client.health("readiness")
    except LitefsError as error:
        hint = (
            "Check LITEFS['API'] and LITEFS['MOUNT'], and run `litefs-py doctor` on this machine."
        )
        return [Warning(f"the node does not answer: {error}", hint=hint, id="litefs.W004")]
    if health.ok:
        return []
    message = f"the node is not ready: {health.reason}"
    hint = "`litefs-py status` says more."
    return [Warning(message, hint=hint, id="litefs.W005")]
