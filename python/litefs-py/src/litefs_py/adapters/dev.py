"""A single-node cluster for development, which all processes of a project share.

The node is the child of a keeper, which is this module run as a program. Each process that uses the node leaves a file
in a directory of users, and the keeper stops the node when all of those processes have ended. A server's reloader
counts as a user, so the node outlives a reload.

`cluster` is the path of the cluster's directory, except in `_keep`, which calls that `folder`.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from litefs_py.adapters.binary import find_program
from litefs_py.adapters.cluster import Cluster, wait_for
from litefs_py.adapters.folder import hide_from_git, make_folder
from litefs_py.adapters.http.client import Client
from litefs_py.adapters.mount import Mount
from litefs_py.adapters.processes import start_time
from litefs_py.domain.errors import ApiError, LitefsError, NodeDown, WaitTimeout

_START_TIMEOUT = 60.0
_POLL_SECONDS = 0.2
# The reloaders of Django and of Flask set these variables for the server that they start.
_RELOADER_VARIABLES = ("RUN_MAIN", "WERKZEUG_RUN_MAIN")

Engine = Literal["embedded", "litefs"]


def one_node(folder: str | os.PathLike[str], engine: Engine = "embedded") -> Mount:
    """Returns the mount of the node in this directory, and starts the node if it is not running."""
    # This fails with the reason on a system that cannot have a node.
    find_program()
    folder = Path(folder).absolute()
    make_folder(folder)
    # One engine cannot read the other's data.
    cluster = folder / ("cluster" if engine == "embedded" else f"cluster-{engine}")
    # If two processes start at once, the second one finds the node of the first.
    with _locked(cluster):
        users = _Processes(cluster, "users")
        users.add(os.getpid())
        if _is_reloaded():
            users.add(os.getppid())
        if not _Processes(cluster, "keeper").is_any_alive() and _running(cluster) is None:
            _start_keeper(cluster, engine)
    mount = wait_for(lambda: _running(cluster), _START_TIMEOUT, f"the node in {cluster}")
    assert mount is not None
    return mount


def _is_reloaded() -> bool:
    """Returns whether the parent replaces this process when the code changes. uvicorn does that with multiprocessing."""
    is_marked = any(os.environ.get(name) == "true" for name in _RELOADER_VARIABLES)
    return (is_marked or multiprocessing.parent_process() is not None) and os.getppid() != 1


@contextmanager
def _locked(cluster: Path) -> Iterator[None]:
    """Keeps other processes from starting or stopping the node."""
    # Windows lacks this module.
    import fcntl

    with open(cluster.parent / ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class _Processes:
    """A set of processes, as files in a directory beside the cluster. Each name has a process's ID and start time."""

    def __init__(self, cluster: Path, role: str) -> None:
        self._directory = cluster.with_name(f"{cluster.name}.{role}")

    def add(self, pid: int) -> None:
        make_folder(self._directory)
        (self._directory / f"{pid}-{start_time(pid)}").touch()

    def remove(self, pid: int) -> None:
        for file in self._directory.glob(f"{pid}-*"):
            file.unlink(missing_ok=True)

    def is_any_alive(self) -> bool:
        """Returns whether any of them is alive, and removes the files of those that have ended."""
        is_found = False
        for file in self._directory.glob("[0-9]*-*"):
            pid, _, started = file.name.partition("-")
            if start_time(int(pid)) == started:
                is_found = True
            else:
                file.unlink(missing_ok=True)
        return is_found


def _running(cluster: Path) -> Mount | None:
    """Returns the node's mount if the node is ready, or else None."""
    try:
        told = json.loads((cluster / "ready.json").read_text())["nodes"][0]
    except (OSError, ValueError, LookupError):
        return None
    api = f"unix:{cluster / told['name'] / 'api.sock'}"
    with Client(api, timeout=2.0) as client:
        try:
            well = client.health("readiness").ok
        except (NodeDown, WaitTimeout, ApiError):
            return None
    return Mount(told["mount"], api) if well else None


def _start_keeper(cluster: Path, engine: Engine) -> None:
    """Returns when the keeper has closed its output, which says why if the node failed to start."""
    (cluster / "ready.json").unlink(missing_ok=True)
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-m", __name__, cluster, engine],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
    )
    if not _Processes(cluster, "keeper").is_any_alive():
        raise LitefsError(f"the node in {cluster} did not start: {done.stdout.strip()}")


def _keep(folder: Path, engine: Engine) -> None:
    """Runs the node for as long as it has users, and restarts it if it dies."""
    cluster = Cluster(folder, 1, engine=engine, timeout=_START_TIMEOUT)
    try:
        cluster.start()
    except LitefsError as error:
        sys.exit(str(error))
    hide_from_git(folder)
    users = _Processes(folder, "users")
    keeper = _Processes(folder, "keeper")
    keeper.add(os.getpid())
    # This closes the pipe that `_start_keeper` reads, which tells it that the start is over.
    with open(os.devnull, "w") as nowhere:
        for output in (sys.stdout, sys.stderr):
            os.dup2(nowhere.fileno(), output.fileno())
    while True:
        time.sleep(_POLL_SECONDS)
        with _locked(folder):
            if not users.is_any_alive():
                cluster.stop()
                keeper.remove(os.getpid())
                return
        if not cluster.nodes[0].is_alive():
            cluster.restart(cluster.nodes[0])


# The keeper forks, so that it is not a child of the application, which would have to wait for it.
if __name__ == "__main__" and os.fork() == 0:
    _keep(Path(sys.argv[1]), "litefs" if sys.argv[2] == "litefs" else "embedded")
