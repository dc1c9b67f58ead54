"""Restores a database from the backup, by running `litefs-py restore`."""

from __future__ import annotations

import json
import subprocess
from datetime import datetime
from pathlib import Path

from litefs_py.adapters.binary import find_program
from litefs_py.domain.errors import RestoreFailed
from litefs_py.domain.position import Position
from litefs_py.domain.status import Restored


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
    """Restores into `file`, in place, or as a new database of the cluster. Raises `RestoreFailed`.

    The target is `url`, or the first one of this machine's node, which answers at `api`. This process has to be able
    to read the target. A `datetime` without a zone is local time, and a text without one is UTC.
    """
    if [file is not None, in_place, new_name is not None].count(True) != 1:
        raise ValueError("give one of file, in_place and new_name")
    options = {
        "as": new_name,
        "at": at.astimezone().isoformat() if isinstance(at, datetime) else at,
        "position": position,
        "from": url,
        "credentials": credentials,
        "key-file": key_file,
        "api": api,
        "token-file": token_file,
    }
    command = [str(find_program()), "restore", "--json"]
    command += [f"--{name}={value}" for name, value in options.items() if value is not None]
    command += [flag for flag, is_set in (("--in-place", in_place), ("--force", force)) if is_set]
    command += ["--", database, *([] if file is None else [str(file)])]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    if done.returncode:
        why = done.stderr.strip().removeprefix("litefs-py: ")
        raise RestoreFailed(why or f"litefs-py restore ended with {done.returncode}")
    told = json.loads(done.stdout)
    return Restored(
        database=told["database"],
        position=Position.parse(told["position"]),
        time_ms=told["time_ms"],
        file=told["file"],
        undo_position=Position.parse(told["undo_position"]) if told["undo_position"] else None,
    )
