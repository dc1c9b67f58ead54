"""The programs that copy files. Each copies the named entries of a directory into another one."""

import os
import subprocess
from pathlib import Path


def execute(*command: str | Path, directory: Path) -> None:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    if done.returncode:
        raise OSError(done.stderr.strip())


def cp(source: Path, names: list[str], target: Path) -> None:
    execute("cp", "--recursive", *names, target, directory=source)


def restic(source: Path, names: list[str], target: Path) -> None:
    """The environment names the repository. With `--force`, restic also reads the files that seem unchanged."""
    execute("restic", "--no-cache", "backup", "--force", *names, directory=source)
    execute("restic", "--no-cache", "restore", "latest", "--target", target, directory=source)


def create_repository() -> None:
    execute("restic", "--no-cache", "init", directory=Path(os.sep))


COPIERS = {"cp": cp, "restic": restic}
