"""An application with write-behind during a round, and the verdict on what it has found after each move."""

import sys
import threading
from pathlib import Path

from harness import ROOT, run, spawn
from harness.guards import Guard
from harness.processes import free_port, wait_until

HISTORY = [sys.executable, ROOT / "tests/harness/history.py"]
RESTART_PAUSE = 0.2


class WriteBehind:
    """Keeps a guard running on each node, as systemd would."""

    def __init__(self, nodes: list, logs: Path) -> None:
        self.nodes, self.logs = nodes, logs
        self.name = f"history-{logs.name}"
        self.databases = [f"{self.name}/{name}.db" for name in ("steps", "even", "odd")]
        ports = {node: (free_port(), free_port()) for node in nodes}
        self.guards = [
            Guard(
                node,
                self.name,
                "--write-behind=all",
                "--lease",
                "2s",
                "--local",
                logs,
                inside=node.inside,
                ports=ports[node],
                command=[*HISTORY, "run", logs, *ports[node]],
            )
            for node in nodes
        ]
        self.over = threading.Event()
        self.keeper = threading.Thread(target=self.keep, daemon=True)

    def start(self, seconds: float) -> bool:
        """Returns whether the application works."""
        self.logs.mkdir(parents=True, exist_ok=True)
        self.keeper.start()
        return wait_until(self.has_promised, seconds)

    def has_promised(self) -> bool:
        return any("durable" in log.read_text() for log in self.logs.glob("history-*.log"))

    def keep(self) -> None:
        while not self.over.is_set():
            for guard in self.guards:
                if guard.process is None or guard.process.poll() is not None:
                    guard.process = spawn(*guard.arguments(), log=guard.log_path, preexec_fn=None)
            self.over.wait(RESTART_PAUSE)

    def stop(self, seconds: float) -> bool:
        """Returns whether the cluster has forgotten the application."""
        self.over.set()
        self.keeper.join()
        for guard in self.guards:
            guard.stop()
        forget = ("app", "forget", self.name)
        return wait_until(
            lambda: not self.nodes[0].ask_cli(*forget, check=False).returncode, seconds
        )

    def judge(self) -> tuple[str, list[str]]:
        """Returns a summary, and the problems."""
        command = [*HISTORY, "check", self.logs]
        checks = [
            run(*command, node.mount / self.name, check=False, deadline=120) for node in self.nodes
        ]
        steps, _, starts = checks[0].stdout.strip().partition(" ")
        summary = f"{steps} steps were promised to last, through {starts} starts"
        return summary, [done.stderr for done in checks if done.returncode]
