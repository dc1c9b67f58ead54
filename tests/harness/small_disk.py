"""A small disk for a node's data directory, which can run out of room for blocks."""

import os
import shutil
from pathlib import Path

from harness import isolation

# A node stores blocks while 5/16 of a small disk are free, and everything else for longer (src/blocks/store.rs).
FREE_WHEN_FULL = 0.3


class SmallDisk:
    def __init__(self, directory: Path, mib: int = 256) -> None:
        directory.mkdir(exist_ok=True)
        isolation.mount("tmpfs", directory, "tmpfs", data=f"size={mib}m")
        self.data, self.ballast = directory / "data", directory / "ballast"

    def fill(self, free_share: float = FREE_WHEN_FULL) -> None:
        """By default, leaves room for the log and the databases, but none for more blocks."""
        self.free()
        disk = shutil.disk_usage(self.ballast.parent)
        with self.ballast.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, disk.free - int(disk.total * free_share))

    def free(self) -> None:
        self.ballast.unlink(missing_ok=True)
