#!/usr/bin/env python3
"""A page on three nodes that refreshes when a row changes on any of them:  uv run examples/live/run.py"""

import sys
import tempfile
from contextlib import closing
from pathlib import Path

from litefs_py.cluster import ClusterNode

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from balanced import Balanced, stay  # noqa: E402


def environment(node: ClusterNode) -> dict[str, str]:
    return {
        "LITEFS_MOUNT": str(node.mount.path),
        "LITEFS_API": node.socket,
        "LITEFS_SECRET": "an example's, known to all",
        "PYTHONPATH": str(HERE),
    }


def prepare(node: ClusterNode) -> None:
    with closing(node.connect("notes.db")) as connection, connection:
        connection.execute("CREATE TABLE note (text NOT NULL)")


def site(folder: str | Path) -> Balanced:
    # The streams of open pages never end by themselves.
    options = "--port {port} --log-level warning --timeout-graceful-shutdown 1"
    return Balanced(Path(folder), ["uvicorn", *options.split(), "app:app"], environment, prepare)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, site(folder) as running:
        for name, port in running.ports.items():
            print(f"{name}: http://127.0.0.1:{port}")
        stay(running, "Open those side by side. Any of them is")
