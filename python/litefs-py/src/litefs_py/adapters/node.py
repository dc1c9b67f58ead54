"""Runs a node from Python, for containers that start only the application's process.

The child process is `litefs-py node --restart`, which restarts the daemon if it exits, and holds the mount meanwhile. It
is stopped cleanly at the end of the `with` block, and gets SIGTERM if this process ends in any other way.
"""

from __future__ import annotations

import logging
import queue
import subprocess
import threading
from pathlib import Path
from types import TracebackType

from litefs_py.adapters.binary import find_program
from litefs_py.adapters.cluster import wait_for
from litefs_py.adapters.config import files
from litefs_py.adapters.config.models import Config
from litefs_py.adapters.http.client import Client
from litefs_py.adapters.mount import Mount
from litefs_py.adapters.processes import child_of, spawn, stop
from litefs_py.domain.errors import ApiError, LitefsError, NodeDown, WaitTimeout

log = logging.getLogger("litefs_py.node")

_POLL_SECONDS = 0.05
# A clean stop waits for write transactions to end, and hands the leadership over.
_GRACE = 30.0


class Node:
    """`with Node("/etc/litefs-py/config.yml") as node:` runs it; `node.mount` is where its databases are."""

    def __init__(
        self,
        config: str | Path = files.DEFAULT_FILE,
        *,
        program: str | Path | None = None,
        timeout: float = 60.0,
    ) -> None:
        self.file = Path(config)
        self.config: Config = files.load(self.file)
        self.mount = Mount(self.config.mount.path, f"unix:{self.config.api.socket}")
        self.client: Client = self.mount.client
        self.restarts = 0
        self._program = program
        self._timeout = timeout
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._last_pid: int | None = None
        self._finding = threading.Lock()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._problem: queue.Queue[LitefsError] = queue.Queue()

    def start(self) -> Node:
        """Starts the daemon and waits until it is ready, or raises `WaitTimeout`."""
        if self._thread is not None:
            raise LitefsError("the node has already been started")
        program = Path(self._program or find_program())
        # PR_SET_PDEATHSIG fires when the thread that started the child ends, so that thread must outlive the child.
        self._thread = threading.Thread(
            target=self._run, args=(program,), name="litefs-py node", daemon=True
        )
        self._thread.start()
        try:
            wait_for(self._is_ready, self._timeout, f"{self.config.node.name} ready")
        except BaseException:
            self.stop()
            raise
        return self

    def stop(self) -> None:
        """Stops the daemon with SIGTERM. It hands the leadership over and unmounts."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
        self.client.close()

    @property
    def pid(self) -> int | None:
        """The process ID of the running daemon, or None."""
        return self._find_daemon()

    def __enter__(self) -> Node:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def _is_ready(self) -> bool:
        if not self._problem.empty():
            raise self._problem.get()
        try:
            return self.client.health("readiness").ok
        except (NodeDown, WaitTimeout, ApiError):
            return False

    def _run(self, program: Path) -> None:
        # The daemon logs to our standard error.
        try:
            supervisor = spawn([program, "node", "--restart", "--config", self.file], 2)
        except OSError as error:
            self._problem.put(LitefsError(f"{program}: {error.strerror}"))
            return
        self._supervisor = supervisor
        while supervisor.poll() is None and not self._stopping.wait(_POLL_SECONDS):
            self._find_daemon()
        code = stop(supervisor, _GRACE)
        if self._stopping.is_set():
            log.info("the node ended with %s", code)
            return
        why = f"the node ended with {code}; its log gives the reason"
        log.error(why)
        self._problem.put(LitefsError(why))

    def _find_daemon(self) -> int | None:
        """Returns the process ID of the running daemon, and counts it if it is a new one."""
        with self._finding:
            supervisor = self._supervisor
            if supervisor is None or supervisor.poll() is not None:
                return None
            pid = child_of(supervisor.pid)
            if pid is not None and pid != self._last_pid:
                self.restarts += self._last_pid is not None
                self._last_pid = pid
            return pid
