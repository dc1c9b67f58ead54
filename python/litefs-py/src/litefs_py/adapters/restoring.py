"""Restores from the backup and lists what it has, by running `litefs-py`."""

from __future__ import annotations

import json
import subprocess
from dataclasses import fields
from datetime import datetime
from pathlib import Path
from typing import Any

from litefs_py.adapters.binary import error_of, find_program
from litefs_py.domain.errors import RestoreFailed
from litefs_py.domain.position import Position
from litefs_py.domain.status import BackupContents, BackupEntry, Restored


def restore(
    database: str,
    file: str | Path | None = None,
    *,
    in_place: bool = False,
    new_name: str | None = None,
    at: datetime | str | None = None,
    position: Position | str | None = None,
    force: bool = False,
    url: str | None = None,
    credentials: str | Path | None = None,
    key_file: str | Path | None = None,
    api: str | None = None,
    token_file: str | Path | None = None,
) -> Restored:
    """Restores a database, a file or a directory: into `file`, in place, or under a new name.

    `database` is its path on the mount. The backup target is `url`, or else the first target of the node at `api`. This
    process must be able to read the target. A naive `datetime` is local time, and a string is parsed like `--at`.
    Raises `RestoreFailed`.
    """
    if [file is not None, in_place, new_name is not None].count(True) != 1:
        raise ValueError("give one of file, in_place and new_name")
    options = {
        "as": new_name,
        "at": at,
        "position": position,
        "from": url,
        "credentials": credentials,
        "key-file": key_file,
        "api": api,
        "token-file": token_file,
    }
    flags = [flag for flag, is_set in (("--in-place", in_place), ("--force", force)) if is_set]
    told = _run(["restore", *flags], options, database, *([] if file is None else [str(file)]))
    return Restored(
        database=told["database"],
        position=Position.parse(told["position"]),
        time_ms=told["time_ms"],
        file=told["file"],
        undo_position=Position.parse(told["undo_position"]) if told["undo_position"] else None,
        undo_at=told.get("undo_at"),
        index=told.get("index"),
    )


def list_backup(
    path: str = ".",
    *,
    at: datetime | str | None = None,
    url: str | None = None,
    credentials: str | Path | None = None,
    key_file: str | Path | None = None,
    api: str | None = None,
    token_file: str | Path | None = None,
) -> BackupContents:
    """Lists a path of the mount as it was at some time. It takes the arguments of `restore`, and raises
    `RestoreFailed`.
    """
    options = {
        "at": at or "now",
        "from": url,
        "credentials": credentials,
        "key-file": key_file,
        "api": api,
        "token-file": token_file,
    }
    told = _run(["backup", "list"], options, path)
    names = [field.name for field in fields(BackupEntry)]
    entries = (BackupEntry(*(entry[name] for name in names)) for entry in told["entries"])
    return BackupContents(told["time_ms"], told["index"], tuple(entries))


def _run(words: list[str], options: dict[str, Any], *paths: str) -> Any:
    """Runs the command and returns its JSON output."""
    command = [str(find_program()), *words, "--json"]
    for name, value in options.items():
        if value is not None:
            text = value.astimezone().isoformat() if isinstance(value, datetime) else value
            command.append(f"--{name}={text}")
    command += ["--", *paths]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    if done.returncode:
        raise RestoreFailed(error_of(done))
    return json.loads(done.stdout)
