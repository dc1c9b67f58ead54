"""A cluster that `litefs-py dev` sets up in a directory and runs."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

from harness.cluster import Cluster
from harness.litefs import LitefsNode
from harness.node import Node
from harness.processes import LONG, TIMEOUT_FACTOR, Hung, end_process, run, spawn, wait_for
from harness.programs import PROGRAM


class DevCluster(Cluster):
    def __init__(
        self, directory, nodes=3, program=None, settings=None, user=None, witness=False, litefs=None,
        inside=(),
    ):  # fmt: skip
        """`settings` maps lines of each node's configuration to their replacements, before the first start. `user`
        is the uid and gid that run the cluster instead of root. `litefs` is the path of a LiteFS, which is then the engine.
        `inside` is a command prefix, such as `setpriv`."""
        super().__init__(directory)
        self.inside = inside
        self.count, self.program, self.litefs = nodes, Path(program or PROGRAM), litefs
        self.settings, self.dev = settings or {}, None
        self.user = {"user": user, "group": user, "extra_groups": []} if user else {}
        self.options = ["--witness"] * witness + ["--engine=litefs"] * bool(litefs)
        self.dev_log = self.directory.with_suffix(".dev.log")
        if litefs:
            self.SETTLED = 30

    def command(self, *arguments, check=True, deadline=LONG):
        return run(self.program, *arguments, check=check, deadline=deadline)

    def create(self, name, *statements, on=None):
        """A mount of LiteFS has no default of WAL mode, so that is set first."""
        if self.litefs:
            self.write(name, "PRAGMA journal_mode = wal")
        super().create(name, *statements, on=on)

    # Start and stop

    def spawn(self, **environment):
        command = [
            *self.inside,
            self.program,
            "dev",
            "--dir",
            self.directory,
            "--nodes",
            self.count,
            *self.options,
        ]
        if self.litefs:
            # `litefs-py dev` looks for `litefs` on PATH, but the program under test may have another name.
            link = self.directory.parent / "bin" / "litefs"
            link.parent.mkdir(exist_ok=True)
            if not link.exists():
                link.symlink_to(self.litefs)
            environment["PATH"] = f"{link.parent}:{os.environ.get('PATH', '')}"
            environment["CONSUL_HTTP_ADDR"] = "http://127.0.0.1:1"
        self.dev = spawn(*command, log=self.dev_log, env=os.environ | environment, **self.user)

    def set_up(self):
        """Creates the directory, the certificates and the configuration, and starts no node."""
        self.spawn(LITEFS_PY_DEV_NODE_PROGRAM="/bin/false")
        end_process(self.dev, 60)
        self.dev = None
        assert (self.directory / "dev.json").exists(), self.dev_log.read_text(errors="replace")
        self.dev_log.unlink()
        self.configure(self.settings)

    def start(self, deadline=60):
        """Returns when all nodes serve."""
        if self.settings and not (self.directory / "dev.json").exists():
            self.set_up()
        self.spawn()
        ready = self.directory / "ready.json"

        def is_ready():
            if self.dev.poll() is not None:
                output = self.dev_log.read_text(errors="replace")
                raise AssertionError(f"litefs-py dev ended: {output}")
            return ready.exists()

        wait_for(is_ready, deadline, "ready.json")
        node_type = LitefsNode if self.litefs else Node
        self.nodes = [
            node_type(self.directory / told["name"], told["api"], told["pid"])
            for told in self.told()
        ]
        return self

    def told(self):
        """Returns what `litefs-py dev` reports about its nodes."""
        return json.loads((self.directory / "ready.json").read_text())["nodes"]

    def configure(self, settings):
        for config in self.directory.glob("n*/config.yml"):
            text = config.read_text()
            for old, new in settings.items():
                assert old in text, f"{config} has no line {old!r}"
                text = text.replace(old, new)
            config.write_text(text)

    def stop(self):
        """Stops all nodes, as Ctrl-C does. Returns the exit code of `litefs-py dev`."""
        for node in self.nodes:
            self.resume(node)
        if self.dev is None:
            return None
        self.dev.terminate()
        try:
            return self.dev.wait(60 * TIMEOUT_FACTOR)
        except subprocess.TimeoutExpired:
            self.dev.kill()
            raise Hung("litefs-py dev did not stop") from None
        finally:
            self.dev, self.nodes = None, []

    def clear(self):
        if self.dev is not None:
            for node in self.nodes:
                self.resume(node)
            self.dev.kill()
            self.dev.wait(30)
            self.dev = None
        super().clear()

    # One node

    def restart(self, node, deadline=60):
        """Stops the node cleanly if it still runs, starts it, and waits until it is ready."""
        self.resume(node)
        self.command("dev", "--dir", self.directory, "restart", node.name, deadline=deadline)
        self.has_restarted(node)

    def has_restarted(self, node):
        """Call this when the restart command has ended."""
        node.pid = next(told["pid"] for told in self.told() if told["name"] == node.name)
        node.killed = False

    def next_pid(self, node):
        """Returns the process that replaces `node.pid`, even before it serves, or None. Keep the result, because a
        process has no command line while it calls exec, and cannot be found then."""
        children = Path(f"/proc/{self.dev.pid}/task/{self.dev.pid}/children").read_text()
        for pid in reversed(children.split()):
            with contextlib.suppress(OSError):
                line = Path(f"/proc/{pid}/cmdline").read_text()
                if int(pid) != node.pid and f"\0node\0--config\0{node.config}" in line:
                    return int(pid)
        return None

    def restarting(self, node):
        """Starts a restart without waiting. The returned process ends when the node is ready."""
        return subprocess.Popen(
            [self.program, "dev", "--dir", self.directory, "restart", node.name],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def heal(self, deadline=60):
        """Brings all nodes back, and waits until they are ready and the leader knows that they have caught up."""
        for node in self.nodes:
            self.resume(node)
        for node in self.nodes:
            if node.killed or not node.is_alive():
                self.restart(node, deadline)
        self.wait_ready(deadline)
        self.wait_caught_up(deadline)
