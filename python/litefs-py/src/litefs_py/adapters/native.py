"""Makes this process's SQLite use the native library.

That is an SQLite extension in C (`src/native`), which the `litefs-py` program contains and prints.
With it, read locks need no request to the daemon, writers queue for the write lock, and the process
knows the last transaction id of each database that it has open (`known_txid`).
"""

from __future__ import annotations

import _sqlite3
import contextlib
import functools
import logging
import os
import sqlite3
import subprocess
import threading
from collections.abc import Callable, Iterator

from litefs_py.adapters.binary import find_program
from litefs_py.domain.errors import BinaryNotFound

# The library reads this variable when it is loaded. "0" turns it off, and "reads" leaves only its
# cache of read locks on.
_SWITCH = "LITEFS_PY_NATIVE"
# This is the newest SQLite of tests/sqlite_programs. A newer one may write its WAL in a way that the library misjudges.
_NEWEST_TESTED_SQLITE = (3, 55, 0)
_PROGRAM_SECONDS = 5.0
# From <linux/memfd.h>.
_MFD_CLOEXEC = 1
# Other threads wait while the first one loads the library, because a connection from before that never joins the writers'
# queue. Each process has a lock of its own, since a child of fork would never see its parent release one.
_LOADING: dict[int, threading.Lock] = {}
# The library's `litefs_native_txid`, once it is loaded.
_read_txid: Callable[[bytes, bool], int] | None = None


def use_native_library() -> None:
    """Loads the library once. If that fails, everything still works, but more slowly."""
    with _LOADING.setdefault(os.getpid(), threading.Lock()):
        if os.environ.get(_SWITCH) != "0":
            _load()


@functools.cache
def _load() -> None:
    try:
        library = _library()
        is_tested = sqlite3.sqlite_version_info <= _NEWEST_TESTED_SQLITE
        with contextlib.nullcontext() if is_tested else _limited_to_reads():
            _install(library)
    except (
        AttributeError,
        BinaryNotFound,
        ImportError,
        OSError,
        sqlite3.Error,
        subprocess.SubprocessError,
    ) as error:
        logging.getLogger("litefs_py").info("reading without the native library: %s", error)


def known_txid(database: str, *, must_be_visible: bool) -> int | None:
    """Returns the last transaction of a database that this process has open, or None if the daemon has to be asked.

    `database` is a path without symbolic links. The transaction is committed, and with `must_be_visible` a new reader sees
    it. This never blocks.
    """
    if _read_txid is None:
        return None
    return _read_txid(os.fsencode(f"{database}-shm"), must_be_visible) or None


@contextlib.contextmanager
def _limited_to_reads() -> Iterator[None]:
    """Sets the variable to "reads" only during the block, so later child processes don't get it."""
    before = os.environ.get(_SWITCH)
    os.environ[_SWITCH] = "reads"
    try:
        yield
    finally:
        if before is None:
            del os.environ[_SWITCH]
        else:
            os.environ[_SWITCH] = before


def _library() -> str:
    """Returns the path of an in-memory copy of the library, because a service may have no writable directory.

    The file stays open, because the dynamic loader identifies it by its path.
    """
    command = [str(find_program()), "native", "--to", "-"]
    done = subprocess.run(command, capture_output=True, check=True, timeout=_PROGRAM_SECONDS)
    file = _memory_file("litefs-py-native")
    os.write(file, done.stdout)
    return f"/proc/self/fd/{file}"


def _memory_file(name: str) -> int:
    """A Python that was built for a glibc before 2.27, such as conda-forge's, lacks `os.memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    file: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if file < 0:
        raise OSError(ctypes.get_errno(), "memfd_create has failed")
    return file


def _install(library: str) -> None:
    """Loads the library as an extension, or with ctypes if this Python cannot load extensions."""
    if hasattr(sqlite3.Connection, "load_extension"):
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            connection.enable_load_extension(True)
            connection.load_extension(library)
    else:
        import ctypes

        sqlite, loaded = ctypes.CDLL(getattr(_sqlite3, "__file__", None)), ctypes.CDLL(library)
        # `install` replaces SQLite's system calls. `wrap` adds the writers' queue and group commit.
        loaded.litefs_native_install(sqlite.sqlite3_vfs_find)
        database_of_wal = getattr(sqlite, "sqlite3_database_file_object", None)
        loaded.litefs_native_wrap(sqlite.sqlite3_vfs_find, database_of_wal)
    _bind_txid(library)


def _bind_txid(library: str) -> None:
    global _read_txid
    import ctypes

    # This kind of function keeps the interpreter's lock, which would take longer to get back than the call does.
    prototype = ctypes.PYFUNCTYPE(ctypes.c_uint32, ctypes.c_char_p, ctypes.c_bool)
    _read_txid = prototype(("litefs_native_txid", ctypes.CDLL(library)))
