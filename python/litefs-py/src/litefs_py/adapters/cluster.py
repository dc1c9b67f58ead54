"""Runs a whole cluster on this machine with `litefs-py dev`, for tests and development.

Its nodes are real processes with real mounts, and signals kill or pause them.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypedDict, TypeVar

from litefs_py.adapters.binary import find_litefs, find_program
from litefs_py.adapters.connection import Connection, connect
from litefs_py.adapters.http.client import Client
from litefs_py.adapters.mount import Mount
from litefs_py.adapters.processes import is_running, spawn, start_time, stop
from litefs_py.domain.errors import ApiError, LitefsError, NodeDown, WaitTimeout

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
_STEP = 0.02
# pytest imports this module on Windows too, which has no SIGKILL.
_SIGKILL = getattr(signal, "SIGKILL", signal.SIGTERM)


def wait_for(condition: Callable[[], T], timeout: float, what: str) -> T:
    """Polls `condition` and returns its first true result, or raises `WaitTimeout`."""
    end = time.monotonic() + timeout
    while not (result := condition()):
        if time.monotonic() > end:
            raise WaitTimeout(f"timed out after {timeout:g} s waiting for: {what}")
        time.sleep(_STEP)
    return result


class ConnectOptions(TypedDict, total=False):
    """The options of `litefs_py.connect`. A node supplies its own `api`, and is always `enabled`."""

    api: str | Iterable[str]
    enabled: bool
    busy_timeout: float
    synchronous: str
    check_same_thread: bool
    query_only: bool


class ClusterNode:
    """One node of the cluster. A restart changes only its `pid`."""

    def __init__(self, folder: Path, told: Mapping[str, Any]) -> None:
        self.name: str = told["name"]
        self.pid: int = told["pid"]
        self.api: str = told["api"]
        self.socket = f"unix:{folder / self.name / 'api.sock'}"
        self.mount = Mount(told["mount"], self.api)
        # The Unix socket needs no token.
        self.client = Client(self.socket)
        self.paused = False

    def __repr__(self) -> str:
        return f"<node {self.name}>"

    def connect(self, name: str, **options: Unpack[ConnectOptions]) -> Connection:
        """A connection to a database on this node's mount; the options are those of `litefs_py.connect`."""
        return connect(self.mount.file(name), mount=self.mount, **options)

    def is_alive(self) -> bool:
        """Whether its process runs, or is paused."""
        return start_time(self.pid) is not None

    def check(self, which: str) -> bool:
        """Returns whether a health check such as `primary` or `readiness` passes."""
        try:
            return self.client.health(which).ok
        except (NodeDown, WaitTimeout, ApiError):
            return False


class Cluster:
    """`with Cluster(folder) as cluster:` creates a cluster, or starts the one that the directory already holds."""

    def __init__(
        self,
        folder: str | os.PathLike[str],
        nodes: int = 3,
        *,
        program: str | Path | None = None,
        engine: Literal["embedded", "litefs"] = "embedded",
        settings: Mapping[str, Any] | None = None,
        timeout: float = 60.0,
    ) -> None:
        """`settings` overrides each node's configuration, for example `{"write": {"commit_timeout": "1s"}}`.

        `engine="litefs"` uses the LiteFS that `LITEFS_PY_TEST_LITEFS` names, or the wheel's, or the one on PATH.
        """
        self.folder = Path(folder).resolve()
        self.engine = engine
        self.count = nodes
        self.settings = settings
        self.timeout = timeout
        self._program = program
        self._dev: subprocess.Popen[bytes] | None = None
        self.nodes: list[ClusterNode] = []

    def start(self) -> Cluster:
        """Starts the nodes and waits until all of them serve."""
        if self.settings:
            self._configure(self.settings)
        self._spawn()
        wait_for(self._is_ready, self.timeout, f"a cluster in {self.folder}: {self.output()}")
        self.nodes = [ClusterNode(self.folder, info) for info in self._node_infos()]
        return self

    def stop(self) -> None:
        """Stops all nodes cleanly, and leaves no mount or process behind."""
        for node in self.nodes:
            self.resume(node)
            node.client.close()
            node.mount.client.close()
        code = self._end_dev()
        if code:
            raise LitefsError(f"litefs-py dev ended with {code}: {self.output()}")

    def output(self) -> str:
        """Returns the end of the output of `litefs-py dev`."""
        try:
            return self._log.read_text(errors="replace")[-2000:].strip()
        except OSError:
            return ""

    def __enter__(self) -> Cluster:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    # Nodes

    def node(self, name: str) -> ClusterNode:
        """Returns the node with this name."""
        return next(node for node in self.nodes if node.name == name)

    def leader(self, timeout: float = 15.0) -> ClusterNode:
        """Waits until there is a leader, and returns it."""

        def leading() -> list[ClusterNode]:
            return [n for n in self.nodes if not n.paused and n.is_alive() and n.check("primary")]

        return wait_for(leading, timeout, "a leader")[0]

    def followers(self) -> list[ClusterNode]:
        """The nodes that run and do not lead."""
        leader = self.leader()
        return [n for n in self.nodes if n is not leader and not n.paused and n.is_alive()]

    # Faults

    def kill(self, node: ClusterNode, how: int = _SIGKILL) -> None:
        """Sends a signal to the node, and waits until its process is gone."""
        os.kill(node.pid, how)
        wait_for(lambda: not node.is_alive(), 30, f"the end of {node.name}")

    def pause(self, node: ClusterNode) -> None:
        """Freezes the node with SIGSTOP. Any access to its mount blocks."""
        os.kill(node.pid, signal.SIGSTOP)
        node.paused = True
        # The signal reaches one thread, and the others run on until that one gets a processor.
        wait_for(lambda: not is_running(node.pid), 30, f"the pause of {node.name}")

    def resume(self, node: ClusterNode) -> None:
        """Resumes a paused node with SIGCONT."""
        if node.paused:
            with suppress(ProcessLookupError):
                os.kill(node.pid, signal.SIGCONT)
            node.paused = False

    def restart(self, node: ClusterNode, timeout: float = 60.0) -> None:
        """Restarts the node, and waits until it is ready."""
        self.resume(node)
        command = [self.program, "dev", "--dir", self.folder, "restart", node.name]
        done = subprocess.run(
            [str(part) for part in command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
        )
        if done.returncode:
            raise LitefsError(f"restart of {node.name}: {done.stderr.strip()}")
        node.pid = next(info["pid"] for info in self._node_infos() if info["name"] == node.name)

    def heal(self, timeout: float = 60.0) -> None:
        """Resumes or restarts nodes as needed, and waits until all are ready and there is a leader."""
        for node in self.nodes:
            self.resume(node)
        for node in self.nodes:
            if not node.is_alive():
                self.restart(node, timeout)
        wait_for(lambda: all(n.check("readiness") for n in self.nodes), timeout, "all nodes ready")
        self.leader()

    def settle(self, database: str, timeout: float = 20.0) -> None:
        """Waits until all running nodes have the same position in the database."""

        def same() -> bool:
            running = [n for n in self.nodes if not n.paused and n.is_alive()]
            found = {n.mount.position(database) for n in running}
            return len(found) == 1 and None not in found

        wait_for(same, timeout, f"one position of {database} on all nodes")

    # Internals

    @property
    def program(self) -> Path:
        """The path of the `litefs-py` program."""
        return Path(self._program or find_program())

    @property
    def _log(self) -> Path:
        return self.folder.with_name(f"{self.folder.name}.log")

    def _spawn(self) -> None:
        self.folder.parent.mkdir(parents=True, exist_ok=True)
        command = [self.program, "dev", "--dir", self.folder, "--nodes", str(self.count)]
        path = None
        if self.engine == "litefs":
            command += ["--engine", "litefs"]
            path = self._directory_with_litefs()
        with self._log.open("ab") as output:
            self._dev = spawn([str(part) for part in command], output, path)

    def _directory_with_litefs(self) -> Path:
        """Returns a directory with a link named `litefs`, which is the name that the nodes look for on PATH."""
        path = self.folder.with_name(f"{self.folder.name}.bin")
        path.mkdir(exist_ok=True)
        link = path / "litefs"
        link.unlink(missing_ok=True)
        link.symlink_to(find_litefs().absolute())
        return path

    def _end_dev(self) -> int:
        dev, self._dev = self._dev, None
        return 0 if dev is None else stop(dev, 60)

    def _is_ready(self) -> bool:
        if self._dev is None or self._dev.poll() is not None:
            raise LitefsError(f"litefs-py dev ended: {self.output()}")
        return (self.folder / "ready.json").exists()

    def _node_infos(self) -> list[dict[str, Any]]:
        info = json.loads((self.folder / "ready.json").read_text())
        return list(info["nodes"])

    def _configure(self, settings: Mapping[str, Any]) -> None:
        """Edits each node's configuration. A new cluster is started once first, to create those files."""
        from litefs_py.adapters.config import files

        made = self.folder / "dev.json"
        if not made.exists():
            self._spawn()
            wait_for(lambda: self._is_ready() or made.exists(), self.timeout, "dev.json")
            self._end_dev()
        for path in self.folder.glob("n*/config.yml"):
            config = files.load(path).model_dump(exclude_defaults=True, by_alias=True)
            for section, values in settings.items():
                if isinstance(values, Mapping):
                    config[section] = {**config.get(section, {}), **values}
                else:
                    config[section] = values
            files.save(files.parse(config), path)
