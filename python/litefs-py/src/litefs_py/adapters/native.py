"""Makes this process's SQLite use the native library, so that its read locks need no request to the daemon."""

from __future__ import annotations

import _sqlite3
import contextlib
import logging
import os
import sqlite3
import subprocess
import threading

from litefs_py.adapters.binary import find_program
from litefs_py.domain.errors import BinaryNotFound

_PROGRAM_SECONDS = 5.0
# From <linux/memfd.h>.
_MFD_CLOEXEC = 1
# The first thread acquires this lock and never releases it. Other threads continue, and get the library a moment later.
_FIRST = threading.Lock()


def use_native_library() -> None:
    """Loads the library once. If that fails, everything still works, but reads are slower."""
    if os.environ.get("LITEFS_PY_NATIVE") == "0" or not _FIRST.acquire(blocking=False):
        return
    try:
        _install(_library())
    except (
        AttributeError,
        BinaryNotFound,
        ImportError,
        OSError,
        sqlite3.Error,
        subprocess.SubprocessError,
    ) as error:
        logging.getLogger("litefs_py").info("reading without the native library: %s", error)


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
    if hasattr(sqlite3.Connection, "load_extension"):
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            connection.enable_load_extension(True)
            connection.load_extension(library)
        return
    import ctypes

    find = ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_vfs_find
    ctypes.CDLL(library).litefs_native_install(find)
