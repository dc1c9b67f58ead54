"""Which entries of DATABASES get our backend.

Other packages recognise SQLite by the name of Django's engine, so a project may keep that name. They also open NAME
themselves, so it keeps the meaning that it has for Django, and has to be a full path on the mount.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.utils import ConnectionHandler, load_backend

from litefs_django import conf

OURS = "litefs_django.db.backends.litefs"
DJANGOS = "django.db.backends.sqlite3"


def uses_our_backend(database: Mapping[str, Any]) -> bool:
    """Returns whether an entry of DATABASES gets our backend, by either name."""
    return database.get("ENGINE") == OURS or _is_djangos_on_the_mount(database)


def _is_djangos_on_the_mount(database: Mapping[str, Any]) -> bool:
    path = Path(str(database.get("NAME", "")))
    if database.get("ENGINE") != DJANGOS or not path.is_absolute():
        return False
    try:
        litefs = conf.litefs()
    except ImproperlyConfigured:
        # It may be on the mount. Our backend reports the setting when it connects.
        return True
    return litefs.enabled and not litefs.dev and conf.name_within(litefs.mount, path) is not None


def replace_djangos_backend() -> None:
    """Gives our backend to the databases on the mount that name Django's engine, in all threads.

    The choice is made once, because the test runner changes NAME later.
    """
    aliases = {alias for alias, one in settings.DATABASES.items() if _is_djangos_on_the_mount(one)}
    if not aliases:
        return
    wrapper = load_backend(OURS).DatabaseWrapper

    def create_connection(alias: str) -> Any:
        if alias in aliases:
            return wrapper(connections.settings[alias], alias)
        return ConnectionHandler.create_connection(connections, alias)

    # Django has no hook between the name of an engine and its class (`ConnectionHandler.create_connection`).
    connections.create_connection = create_connection  # type: ignore[method-assign]
    for earlier in connections.all(initialized_only=True):
        if earlier.alias in aliases and not isinstance(earlier, wrapper):
            earlier.close()
            del connections[earlier.alias]


def introduce_to_dbbackup() -> None:
    """Tells django-dbbackup that our engine is SQLite.

    For an engine that it does not know, it restores with `loaddata`, which leaves the rows that were added since.
    """
    if any(app.partition(".")[0] == "dbbackup" for app in settings.INSTALLED_APPS):
        given = getattr(settings, "DBBACKUP_CONNECTOR_MAPPING", {})
        settings.DBBACKUP_CONNECTOR_MAPPING = {OURS: "litefs_django.dbbackup.Connector", **given}
