"""The directory of development databases, which git ignores."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

USUAL = ".litefs"


def make_folder(path: Path) -> None:
    """Creates the directory and hides it from git.

    An existing directory is hidden only if it is named `.litefs`, because any other one may hold a project.
    """
    is_new = not path.exists()
    path.mkdir(parents=True, exist_ok=True)
    if is_new or path.name == USUAL:
        hide_from_git(path)


def hide_from_git(path: Path) -> None:
    """Adds a .gitignore, so that databases and the cluster's keys are not committed."""
    with suppress(OSError), open(path / ".gitignore", "x") as file:
        file.write("*\n")
