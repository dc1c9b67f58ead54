"""Daemons with their own configuration and network, and a supervisor that restarts them as systemd would.

Use this in a process that has its own namespaces (harness/isolation.py). They end with it, which cleans everything up.
"""

import json
import re
import signal
import subprocess
import threading
import time

from harness import isolation
from harness.certificates import Authority
from harness.cluster import Cluster
from harness.exit_codes import CONFIG
from harness.machine import Machine
from harness.network import Network
from harness.processes import TIMEOUT_FACTOR, run, wait_until
from harness.systemd import Systemd
from harness.witness import Witness

CLUSTER = "torture"
# A killed daemon that still exists after this many seconds is waiting for its own mount (mapped shared memory
# without passthrough). The mount is then aborted.
STUCK = 1.0
# The seconds between the end of a daemon and its next start (systemd: RestartSec).
RESTART_PAUSE = 0.1
# A removed node exits with this code, and is not restarted (systemd: RestartPreventExitStatus).
REMOVED = CONFIG


class SupervisedNode(Machine):
    """A machine, and what the supervisor knows about it."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # The fd store, which lets applications keep their connections. The first start creates it.
        self.store = None
        # Whether the supervisor starts it when it has ended.
        self.wanted = True
        # It is being removed from the cluster, and ends by itself.
        self.leaving = False
        # The node's disk is full, so it may exit by itself until this time.
        self.may_end = 0.0
        # It may also exit after an error with this text.
        self.expected_error: str | None = None
        self.killed_at = 0.0
        # The size of the log before the latest start.
        self.log_start_bytes = 0

    def positions(self):
        """Returns the position of each database on the mount, or None if the node does not answer."""
        code, body = self.ask("/databases")
        return {each["name"]: each["position"] for each in body} if code == 200 else None

    def memory(self):
        """Returns the resident bytes and the number of open files of the process, or zeros while it is down."""
        try:
            return self.resident(), self.open_files()
        except (OSError, IndexError):
            return 0, 0

    def errors(self) -> list[str]:
        """The distinct errors since the latest start. A repeated one can push the cause of an exit out of `log_end`."""
        log = (self.directory / "log").read_bytes()[self.log_start_bytes :].decode(errors="replace")
        return list(dict.fromkeys(re.findall(r" ERROR (.+)", log)))

    def is_exit_allowed(self) -> bool:
        if self.expected_error and any(self.expected_error in line for line in self.errors()):
            return True
        return time.monotonic() < self.may_end

    def log_end(self, lines=30):
        return self.log().splitlines()[-lines:] if self.process else []


class SupervisedCluster(Cluster):
    """The nodes, and the thread that restarts them. Every start and end is recorded in `events`.

    `nodes` are the cluster. `guest` is an additional node that runs only while a test lets it join.
    """

    def __init__(self, directory, count, program, events, settings):
        names = [f"n{number}" for number in range(1, count + 2)]
        self.network = Network([*names, "witness"] if count == 2 else names)
        *nodes, self.guest = (
            SupervisedNode(directory, name, program, self.network) for name in names
        )
        super().__init__(directory, nodes)
        self.everybody = [*self.nodes, self.guest]
        self.guest.wanted = False
        # Two nodes get a witness, which the test starts and adds.
        self.witness = (
            Witness.on(self.network, "witness", directory, program) if count == 2 else None
        )
        self.program, self.events, self.settings = program, events, settings
        self.lock = threading.RLock()
        self.backup = directory / "backup"
        self.over = threading.Event()
        self.supervisor = threading.Thread(target=self.supervise, daemon=True)

    # Setup

    def make(self):
        # The namespace of this process is new, too.
        run("ip", "link", "set", "lo", "up")
        self.network.make()
        self.backup.mkdir(parents=True, exist_ok=True)
        authority = Authority.new(self.directory / "ca", f"{CLUSTER}.litefs.internal")
        for number, node in enumerate(self.everybody, 1):
            for directory in (node.data, node.mount):
                directory.mkdir(parents=True, exist_ok=True)
            if node is not self.guest:
                authority.issue(node.directory / "tls", f"{node.name}.{CLUSTER}.litefs.internal")
            isolation.mount("tmpfs", node.data, "tmpfs", 0, f"size={self.settings['disk']}")
            configuration = self.configuration(node, number, authority)
            node.config.write_text(json.dumps(configuration, indent=1))

    def configuration(self, node, number, authority):
        """The configuration is written as JSON, which is valid YAML. `join --replace` starts from that of the guest."""
        here = self.everybody if node is self.guest else self.nodes
        members = [
            {"id": id, "name": each.name, "address": each.mesh} for id, each in enumerate(here, 1)
        ]
        tls = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
        tls = {key: str(node.directory / "tls" / name) for key, name in tls.items()}
        if node is not self.guest:
            tls["ca_key"] = str(authority.directory / "ca.key")
        if self.settings["backup"]:
            target = {"url": f"file://{self.backup}"}
            more = {"backup": {"targets": [target], "interval": "200ms"}}
        else:
            more = {}
        config = {
            **more,
            "cluster": CLUSTER,
            "node": {"id": number, "name": node.name},
            "members": members,
            "bootstrap": number == 1,
            "data_dir": str(node.data),
            "mount": {
                "path": str(node.mount),
                "passthrough": self.settings["passthrough"],
                # The directories of a run are removed when it is over.
                "immutable": "off",
            },
            "mesh": {"listen": "0.0.0.0:4321", "tls": tls},
            "api": {"socket": str(node.socket)},
            "raft": self.settings["raft"],
            "scrub_interval": "2s",
            "log": {"level": self.settings["level"], "format": "text"},
        }
        return config

    # The supervisor

    def start(self):
        for node in self.nodes:
            self.spawn(node)
        self.supervisor.start()

    def spawn(self, node):
        # The kernel ends the daemon with the namespaces. A signal at the end of the starting thread would come too
        # early.
        node.store = node.store or Systemd(node.directory / "notify.sock")
        keeping, options = node.store.inside()
        log = node.directory / "log"
        node.log_start_bytes = log.stat().st_size if log.exists() else 0
        node.spawn(inside=keeping, preexec_fn=None, **options)
        node.killed_at = float("inf")
        self.events.add("start", node=node.name, program=str(node.program))

    def supervise(self):
        ended = {}
        while not self.over.wait(0.02):
            with self.lock:
                for node in self.everybody:
                    if node.is_alive():
                        node.store.read()
                        if time.monotonic() - node.killed_at > STUCK:
                            isolation.end_mount(node.mount)
                        continue
                    if node not in ended:
                        ended[node] = time.monotonic()
                        self.note_end(node)
                    if node.wanted and time.monotonic() - ended[node] >= RESTART_PAUSE:
                        del ended[node]
                        self.spawn(node)

    def note_end(self, node):
        if node.process is None:
            return
        if node.leaving and node.process.returncode == REMOVED:
            node.wanted = False
            isolation.end_mount(node.mount)
            node.store.forget()
        facts = {"node": node.name, "code": node.process.returncode, "wanted": not node.killed}
        if not node.killed:
            self.events.add("down", node=node.name)
            facts["allowed"] = node.is_exit_allowed()
            facts |= {"errors": node.errors(), "log": node.log_end()}
        self.events.add("end", **facts)

    def stop(self):
        """Stops all nodes cleanly."""
        with self.lock:
            self.over.set()
            started = [node for node in self.everybody if node.process is not None]
            for node in started:
                self.resume(node)
                node.killed = True
                if node.is_alive():
                    node.process.send_signal(signal.SIGTERM)
            for node in started:
                try:
                    node.process.wait(20 * TIMEOUT_FACTOR)
                except subprocess.TimeoutExpired:
                    self.events.add("hung-at-stop", node=node.name, log=node.log_end())
                    node.process.kill()

    # Faults

    def kill(self, node, how=signal.SIGKILL, hold=False):
        """Kills the node without waiting. With `hold`, it is not restarted until `release`."""
        with self.lock:
            node.wanted = not hold
            if node.is_alive():
                node.killed = True
                self.events.add("down", node=node.name)
                node.process.send_signal(how)
                if how == signal.SIGKILL:
                    node.killed_at = time.monotonic()

    def release(self, node):
        with self.lock:
            node.wanted = True

    def is_to_leave(self, node):
        """Marks a node that is about to be removed. Its exit is expected, and it is not restarted."""
        with self.lock:
            node.leaving, node.may_end = True, float("inf")
            if node.is_alive():
                node.killed = True
                self.events.add("down", node=node.name)

    def is_back(self, node):
        """Marks a node that has become a member again, so that it may be restarted."""
        with self.lock:
            node.leaving, node.may_end = False, 0.0
            node.wanted = True

    def wait_dead(self, node):
        """Waits for the end of a node after `kill` with `hold`."""
        node.process.wait(30)

    def has_ended(self, node, seconds):
        """Returns whether the node ends within this many seconds, and stays down."""
        return wait_until(lambda: not (node.is_alive() or node.wanted), seconds, 0.02)

    def pause(self, node):
        with self.lock:
            if node.is_alive():
                super().pause(node)

    def resume(self, node):
        with self.lock:
            if node.is_alive():
                super().resume(node)
            node.paused = False

    def heal(self):
        self.network.heal()
        for node in self.nodes:
            self.release(node)
            self.resume(node)

    # Queries. During faults, a missing response is a valid result.

    def running(self):
        return [node for node in self.nodes if node.is_alive() and not node.paused]

    def gets_ready(self, seconds):
        """Whether all nodes are ready, with a leader, within so many seconds."""

        def ready():
            return (
                all(node.is_alive() and node.is_ready() for node in self.nodes) and self.leading()
            )

        found = wait_until(lambda: self.over.is_set() or ready(), seconds, 0.05)
        return not self.over.is_set() and bool(found)

    def settled(self, seconds):
        """Waits until all nodes have the same positions and returns them, or None at the deadline."""

        def equal():
            found = [node.positions() for node in self.nodes]
            return found if found[0] is not None and all(p == found[0] for p in found) else None

        found = wait_until(equal, seconds, 0.05)
        return found[0] if found else None
