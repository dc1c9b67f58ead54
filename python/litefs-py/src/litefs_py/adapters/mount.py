"""The mount of this machine's node, together with the node's API.

It provides file paths, positions, waiting and the diagnosis of errors. With `enabled=False` it is an ordinary directory
of SQLite files: nothing waits, and errors stay as SQLite raised them.

A node has one of two engines. With the embedded one, any node may write, and with LiteFS only the
primary. The mount describes itself in these control files:

- `.lag` exists on every node's mount, and says how far the node is behind.
- `.primary` exists only on a LiteFS replica, and has the primary's name.
- `NAME-pos` has the *position* of the database NAME: its last transaction's id, and a checksum.

A *token* maps database names to transaction ids. The *native library* is our SQLite extension for
the embedded engine, which knows those ids without a request to the daemon.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from litefs_py.adapters.binary import unsupported_system
from litefs_py.adapters.http.client import DEFAULT_ENDPOINT, Client
from litefs_py.adapters.native import known_txid, use_native_library
from litefs_py.adapters.permissions import missing_permission
from litefs_py.domain.errors import (
    LITEFS_HOLDS_ONLY,
    AccessDenied,
    ApiError,
    LitefsError,
    NodeDown,
    NotPrimaryError,
    SettingsError,
    WaitTimeout,
)
from litefs_py.domain.position import Position, Token
from litefs_py.domain.sqlite_codes import BUSY_SNAPSHOT, Code, code_of
from litefs_py.domain.status import Status
from litefs_py.usecases.diagnosis import Failure, diagnose, needs_status
from litefs_py.usecases.waiting import wait_plan

DEFAULT_MOUNT = "/litefs"
# Diagnosing an error must be quick, because the statement has already waited.
_DIAGNOSIS_TIMEOUT = 1.5
# If the node does not name the holder of the write lock in this time, SQLite's message stays as it is.
_WRITER_LOOKUP_TIMEOUT = 0.3
# For this long, a statement may be sent to a dead daemon without a check.
_LIVENESS_CHECK_SECONDS = 0.01


def mount_above(database: Path) -> Path:
    """Returns the mount that contains a database, or the database's own directory if there is none."""
    above = Path(os.path.realpath(database.parent)).parents
    mounts = (one for one in above if os.path.ismount(one) and os.path.exists(one / ".lag"))
    return next(mounts, database.parent)


class Mount:
    """A directory of databases. `client` talks to the node that serves it, which is the first endpoint."""

    def __init__(
        self,
        path: str | os.PathLike[str] = DEFAULT_MOUNT,
        api: str | Iterable[str] = DEFAULT_ENDPOINT,
        *,
        token: str | None = None,
        token_file: str | Path | None = None,
        enabled: bool = True,
    ) -> None:
        self.path = Path(path)
        self.enabled = enabled
        self._last_liveness_check = 0.0
        # The device number of the mount that was last examined, and whether its engine is LiteFS.
        self._engine_cache: tuple[int, bool] = (0, False)
        # The path without symbolic links, as of the last connection that uses the native library.
        # It is None until there has been one.
        self._real_path: str | None = None
        self.api = [api] if isinstance(api, str) else list(api)
        self.client = Client(
            self.api, timeout=_DIAGNOSIS_TIMEOUT, token=token, token_file=token_file
        )

    def __repr__(self) -> str:
        return f"Mount({str(self.path)!r})"

    def file(self, name: str) -> Path:
        """Returns the file of a database, given its name or its full path on the mount."""
        return self.path / name

    def name_of(self, database: str | os.PathLike[str]) -> str:
        """Returns a database's name on the mount, given its name or its full path.

        Raises `SettingsError` for a path outside the mount, because it would not be replicated.
        """
        path = Path(database)
        if not self.enabled:
            return str(database)
        # A bare name.
        if path.parent == Path(".") and path.name not in ("", "..", ":memory:"):
            return path.name
        # A file directly in the mount.
        if path.name and path.parent != Path(".") and self._is_directory(path.parent):
            return path.name
        # A file in a directory of the mount. A URI such as "file:/x" only looks like one.
        directory, top = (
            Path(os.path.realpath(one)) for one in (self.path / path.parent, self.path)
        )
        is_url = str(path).partition("/")[0].endswith(":")
        if top in directory.parents and path.name != ".." and not is_url:
            return (directory.relative_to(top) / path.name).as_posix()
        raise SettingsError(
            f"{database}: not a database on the mount {self.path}, so no other node would have it; "
            f'use a name such as "app.db", or a path inside the mount'
        )

    def _is_directory(self, path: Path) -> bool:
        """Returns whether the path is the mount, possibly under another name."""
        if os.path.abspath(path) == os.path.abspath(self.path):
            return True
        try:
            return os.path.samefile(path, self.path)
        except OSError:
            return False

    def device(self) -> int:
        """Returns the mount's device number, which differs after a remount while an old connection is still open."""
        try:
            return os.stat(self.path).st_dev
        except OSError as error:
            raise _unusable(self.path, error) from error

    def require(self) -> int:
        """Returns the device number, or raises `NodeDown` if no node is mounted, or `AccessDenied`.

        Without this check, SQLite would create a database in the directory underneath the mount point.
        """
        if not self.enabled:
            return self.device()
        if reason := unsupported_system():
            raise NodeDown(reason)
        device = self.device()
        try:
            os.statvfs(self.path)
            if os.stat(self.path.parent).st_dev == device:
                raise NodeDown(f"{self.path}: nothing is mounted; is the node running?")
            os.stat(self.path / ".lag")
        except FileNotFoundError:
            raise NodeDown(
                f"{self.path}: another file system is mounted there instead of a node's mount"
            ) from None
        except OSError as error:
            raise _unusable(self.path, error) from error
        return device

    def make_directory(self, name: str) -> None:
        """Creates the directory of a database such as "site/app.db". Call `require` first."""
        directory = self.file(name).parent
        try:
            if not os.path.isdir(directory):
                directory.mkdir(parents=True, exist_ok=True)
        except PermissionError as error:
            if self.has_one_writer():
                raise _in_a_directory(name) from error
            raise AccessDenied(
                f"cannot create {directory}: {error.strerror}. Create it as root, and give it to this user"
            ) from error
        except OSError:
            # Opening the database fails next, and the node is then asked for the cause.
            pass

    def before_connecting(self) -> int:
        """Like `require`, and also loads the native library."""
        device = self.require()
        if self.enabled and not self.has_one_writer():
            use_native_library()
            self._real_path = os.path.realpath(self.path)
        return device

    # Roles

    def has_one_writer(self) -> bool:
        """Returns whether the engine is LiteFS, where only the primary may write. The result is cached per mount."""
        if not self.enabled:
            return False
        try:
            device = os.stat(self.path).st_dev
            if device != self._engine_cache[0]:
                # LiteFS writes its lag with a sign, the other engine without.
                self._engine_cache = (device, _read(self.path / ".lag")[:1] in ("+", "-"))
        except OSError:
            # If the mount is gone, the cached result still applies.
            pass
        return self._engine_cache[1]

    def is_replica(self) -> bool:
        """Returns whether this node is currently a LiteFS replica, which cannot write."""
        return self.has_one_writer() and os.path.exists(self.path / ".primary")

    def primary(self) -> str | None:
        """Returns the name of the node that LiteFS follows, or None on the primary or if no primary is known."""
        if not self.has_one_writer():
            return None
        try:
            return _read(self.path / ".primary").strip() or None
        except (OSError, ValueError):
            return None

    async def primary_async(self) -> str | None:
        """Like `primary`, for asyncio. It reads the mount in a thread, unless the engine is known not to be LiteFS."""
        device, is_litefs = self._engine_cache
        return None if device and not is_litefs else await asyncio.to_thread(self.primary)

    def require_database(self, name: str) -> None:
        """Raises `NotPrimaryError` on a replica that does not have the database.

        LiteFS would let the replica create an empty database, which is not replicated and conflicts with the real one.
        """
        if self.is_replica() and not os.path.exists(self.file(name)):
            if "/" in name:
                raise _in_a_directory(name)
            primary = self.primary()
            message = f"{name} is not there: only the primary, {primary}, can create databases"
            raise NotPrimaryError(message, primary)

    def is_primary(self) -> bool:
        """Returns whether this node is the LiteFS primary. Following no node is not enough, as in a network partition."""
        if not self.has_one_writer() or self.is_replica():
            return False
        try:
            return int(_read(self.path / ".lag")) == 0
        except (OSError, ValueError):
            return False

    # Positions

    def position(self, name: str) -> Position | None:
        """Returns this node's position in a database, or None if it does not have the database."""
        try:
            return Position.parse(_read(f"{self.file(name)}-pos"))
        except FileNotFoundError:
            return None
        except PermissionError as error:
            raise _unusable(self.file(name), error) from error
        except (OSError, ValueError) as error:
            raise NodeDown(f"{name}-pos: {error}") from error

    def token(self, *names: str) -> Token:
        """Returns a token with this node's positions in these databases. It covers everything written here."""
        if not self.enabled:
            return Token()
        found = {name: self.position(name) for name in names}
        return Token({name: p.txid for name, p in found.items() if p is not None})

    def known_token(self, names: Iterable[str], *, must_be_visible: bool) -> Token | None:
        """Returns what this process's open connections know of these databases, or None if the mount has to be read.

        The token covers all that they have committed. With `must_be_visible`, it covers only what a
        new reader on this node sees, which may be less.
        """
        if self._real_path is None:
            return None
        token = Token()
        for name in names:
            txid = known_txid(f"{self._real_path}/{name}", must_be_visible=must_be_visible)
            if txid is None:
                return None
            token[name] = txid
        return token

    def wait(self, token: Mapping[str, int] | str, timeout: float = 10.0) -> None:
        """Waits until a new reader on this node has reached the token, or raises `WaitTimeout`."""
        if not self.enabled or not token:
            return
        plan = wait_plan(token, timeout, time.monotonic)
        names, pause = next(plan)
        while True:
            if pause:
                time.sleep(pause)
            try:
                names, pause = plan.send(self._positions(names))
            except StopIteration:
                return

    async def wait_async(self, token: Mapping[str, int] | str, timeout: float = 10.0) -> None:
        """Like `wait`, for asyncio. It reads the mount in a thread, in case the daemon hangs."""
        if not self.enabled or not token:
            return
        plan = wait_plan(token, timeout, time.monotonic)
        names, pause = next(plan)
        while True:
            if pause:
                await asyncio.sleep(pause)
            positions = await asyncio.to_thread(self._positions, names)
            try:
                names, pause = plan.send(positions)
            except StopIteration:
                return

    def _positions(self, names: list[str]) -> dict[str, Position]:
        found = {name: self.position(name) for name in names}
        return {name: position for name, position in found.items() if position is not None}

    def barrier(self, timeout: float = 10.0) -> None:
        """Waits until a new reader here sees all that was committed, anywhere, before now."""
        if self.enabled:
            self.client.barrier(timeout)

    # Diagnosis of errors

    def status(self) -> Status | None:
        """Returns the node's status, or None if it does not answer."""
        try:
            return self.client.node_status()
        except (NodeDown, WaitTimeout, ApiError):
            return None

    def stale(self, device: int) -> bool:
        """Returns whether a connection with this device number belongs to a mount that is gone.

        The kernel caches a directory's attributes even after the daemon has died, but it always passes `statvfs` on.
        That costs a round trip to the daemon, so it is rate-limited.
        """
        try:
            now = time.monotonic()
            if now - self._last_liveness_check > _LIVENESS_CHECK_SECONDS:
                os.statvfs(self.path)
                self._last_liveness_check = now
            return self.device() != device
        except (AccessDenied, PermissionError):
            return False
        except (NodeDown, OSError):
            return True

    def explain(
        self,
        error: sqlite3.Error,
        database: str,
        device: int,
        began: float,
        committing: bool,
        replica: bool = False,
    ) -> LitefsError | None:
        """Returns a more specific exception to raise instead of SQLite's, or None.

        `device` comes from `before_connecting`, and `began` is `time.time()` at the start of the statement. `replica`
        is the result of `is_replica()` when the transaction began.

        With None, the cause may have been appended to the message of `error`: a missing permission,
        or the holder of the write lock.
        """
        if not self.enabled:
            return None
        failure = Failure(error, database, committing, began)
        if self.has_one_writer():
            failure = replace(failure, one_writer=True, replica=replica, primary=self.primary())
        if not needs_status(error):
            return diagnose(failure, None, False)
        if self._name_missing_permission(failure, device):
            return None
        try:
            status = self.client.node_status()
        except (NodeDown, WaitTimeout, ApiError) as silence:
            status = None
            failure = replace(failure, silence=f"{failure.silence} ({silence})")
        better = diagnose(failure, status, self.stale(device))
        if better is None and code_of(error) is Code.BUSY:
            self._name_writer(error, database)
        return better

    def _name_missing_permission(self, failure: Failure, device: int) -> bool:
        """Appends the cause to SQLite's error if that is a file permission, and returns whether it is."""
        if code_of(failure.error) not in (Code.READONLY, Code.CANTOPEN) or self.stale(device):
            return False
        # On a replica, LiteFS takes the write permission away from every database.
        if failure.replica or self.is_replica():
            return False
        missing = missing_permission(self.file(failure.database))
        if missing is not None:
            failure.error.args = (f"{failure.error}: {missing}",)
        return missing is not None

    def _name_writer(self, error: sqlite3.Error, database: str) -> None:
        """Appends the holder of the write lock to "database is locked", if the node knows it."""
        if getattr(error, "sqlite_errorcode", None) == BUSY_SNAPSHOT:
            return
        with suppress(NodeDown, WaitTimeout, ApiError):
            with Client(self.api[0], timeout=_WRITER_LOOKUP_TIMEOUT) as client:
                found = next((d for d in client.databases() if d.name == database), None)
            if found and (found.writer or found.write_lock):
                writer = found.writer or f"the write lock is on {found.write_lock}"
                error.args = (f"{error}: {writer}",)


def _in_a_directory(name: str) -> SettingsError:
    return SettingsError(
        f"{name} is in a directory, so name it {Path(name).name!r}. {LITEFS_HOLDS_ONLY}"
    )


def _unusable(path: Path, error: OSError) -> LitefsError:
    """Returns the exception for a failed access to the mount."""
    if isinstance(error, PermissionError):
        return AccessDenied(
            f"{path}: {error.strerror}. This user needs to be in the group that the node's mount.group names, "
            "and to have access to each directory of that path"
        )
    return NodeDown(f"{path}: {error.strerror}; is the node running?")


def _read(path: str | os.PathLike[str]) -> str:
    """Reads a small file on the mount, with half as many requests to the daemon as a file object makes."""
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(file, 4096).decode()
    finally:
        os.close(file)
