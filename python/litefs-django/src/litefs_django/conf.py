"""`settings.LITEFS`, and the mount that it names. Read once, and again when a test overrides it."""

from __future__ import annotations

import os
import threading
from functools import lru_cache
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from litefs_py import Mount, SettingsError
from litefs_py.framework import ServingSettings

_SOCKET = "/run/litefs-py/api.sock"

_lock = threading.Lock()


@lru_cache(maxsize=1)
def litefs() -> ServingSettings:
    """Returns the settings, or raises `ImproperlyConfigured`."""
    given = dict(getattr(settings, "LITEFS", {}))
    base = getattr(settings, "BASE_DIR", None)
    if base is not None:
        # The path is relative to the project, not to the working directory.
        given["FOLDER"] = Path(base) / given.get("FOLDER", ".litefs")
    try:
        return ServingSettings.parse(given, str.upper)
    except SettingsError as error:
        raise ImproperlyConfigured(f"LITEFS: {error}") from error


def mount() -> Mount:
    """Returns the mount. With `DEV`, it starts the node first."""
    with _lock:
        return _mount()


@lru_cache(maxsize=1)
def _mount() -> Mount:
    return litefs().open_mount()


def is_engine_litefs() -> bool:
    """Returns whether the engine is LiteFS, by the settings or by what is mounted. It starts no node."""
    given = litefs()
    if given.dev:
        return given.dev_engine == "litefs"
    return given.enabled and (given.engine == "litefs" or mount().has_one_writer())


def is_on_mount(path: str | os.PathLike[str]) -> bool:
    """Returns whether a path is the mount, or lies in it."""
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(litefs().mount))


def admin_mount() -> Mount:
    """Returns the mount for a command that changes the cluster.

    The default API refuses changes without a token, so the node's socket takes its place. The socket cannot be the
    default for servers, because only root and the socket's group may open it.
    """
    given = litefs()
    if given.dev or not given.enabled or given.token_file or "api" in given.model_fields_set:
        return mount()
    return Mount(given.mount, f"unix:{_SOCKET}") if os.access(_SOCKET, os.W_OK) else mount()


def name_within(directory: Path, path: Path) -> str | None:
    """Returns a database's name, given its full path, or None if it is outside the directory. It follows links."""
    if (name := _name_as_spelled(directory, path)) is not None or not path.is_absolute():
        return name
    return _name_as_spelled(Path(os.path.realpath(directory)), Path(os.path.realpath(path)))


def _name_as_spelled(directory: Path, path: Path) -> str | None:
    is_within = directory in path.parents and ".." not in path.relative_to(directory).parts
    return path.relative_to(directory).as_posix() if is_within else None


def relative_name(name: str) -> str | None:
    """Returns a relative NAME in its normal form, or None if it is absolute, a URI, or leaves its directory."""
    path = Path(name)
    is_elsewhere = path.is_absolute() or name.startswith("file:") or ".." in path.parts
    return None if is_elsewhere else path.as_posix()


def database_names() -> dict[str, str]:
    """Maps the alias of each database on the mount to its name there."""
    from django.db import connections

    found = {}
    for alias in connections:
        name = getattr(connections[alias], "litefs_name", None)
        if name is not None:
            found[alias] = name
    return found


def keys() -> list[bytes]:
    """Returns the key that signs cookies, followed by the fallback keys that are also accepted."""
    fallbacks = getattr(settings, "SECRET_KEY_FALLBACKS", [])
    first = litefs().secret or settings.SECRET_KEY
    return [str(key).encode() for key in [first, *fallbacks]]


def _changed(*, setting: str, **_: Any) -> None:
    if setting in ("LITEFS", "BASE_DIR"):
        litefs.cache_clear()
        _mount.cache_clear()


setting_changed.connect(_changed)
