"""A machine whose node a test starts itself: the operator's commands that set it up, its process, and its faults."""

import json
import os
import shutil
import signal
from contextlib import contextmanager, suppress
from pathlib import Path

from harness import isolation
from harness.exit_codes import TRY_AGAIN
from harness.network import SWITCH, set_link
from harness.node import Node
from harness.processes import (
    LONG,
    children,
    end_process,
    free_port,
    is_alive,
    pause_process,
    run,
    spawn,
    unmount_below,
    wait_for,
)
from harness.programs import PROGRAM


class Machine(Node):
    """`litefs-py node` with the configuration in `directory/name`, which `init`, `join` or the test writes."""

    def __init__(
        self, directory, name, program=PROGRAM, network=None, disk=None, is_supervised=False
    ):
        """With a `network`, the machine is all processes in the namespace of this name, and requests use the Unix socket. `disk`
        makes a disk for the data directory at a given path, as `SmallDisk` and `FaultyDisk` do. A supervised node runs as
        `litefs-py node --restart`, so programs keep their files when the daemon restarts."""
        super().__init__(Path(directory) / name)
        self.directory.mkdir(parents=True, exist_ok=True)
        self.program, self.network, self.process = program, network, None
        # The options of `litefs-py node`, and additional environment variables for the programs of this machine.
        self.options, self.environment = (
            ["--config", self.config] + ["--restart"] * is_supervised,
            {},
        )
        self.disk = disk and disk(self.directory / "disk")
        if disk:
            self.data = self.directory / "disk/data"
        if network:
            self.inside, self.address = network.inside(name), network.address(name)
            self.api_port, self.mesh = 8008, f"{self.address}:4321"
        else:
            self.inside, self.address = [], "127.0.0.1"
            self.api_port, self.mesh = free_port(), f"{self.address}:{free_port()}"
            self.api = f"http://{self.address}:{self.api_port}"

    @classmethod
    def of(cls, node, program=PROGRAM):
        """Takes over a node of a `DevCluster` that has been stopped."""
        machine = cls(node.directory.parent, node.name, program)
        machine.api = node.api
        return machine

    # The operator's commands

    def cli(self, *arguments, check=False, deadline=LONG):
        command = [*self.inside, self.program, *arguments]
        return run(*command, check=check, deadline=deadline, env=os.environ | self.environment)

    def ask_cli(self, *arguments, check=True):
        """Runs a command of the program against this node."""
        return self.cli(*arguments, "--config", self.config, check=check)

    def take_lead(self):
        """Repeats a switchover to this node until it is the leader."""

        def leads():
            if not self.is_primary():
                self.ask_cli("switchover", "--to", self.name, check=False)
            return self.is_primary()

        wait_for(leads, LONG, f"{self} to lead")

    def answer(self, *arguments):
        return json.loads(self.ask_cli(*arguments, "--json").stdout)

    def place(self):
        return [
            "--name", self.name, "--address", self.mesh, "--config", self.config,
            "--data-dir", self.data, "--mount", self.mount,
        ]  # fmt: skip

    def init(self, cluster="test", **settings):
        self.cli("init", "--cluster", cluster, *self.place(), check=True)
        return self.configure(**settings)

    def join(self, token, *servers, check=False, replace=False, **settings):
        """`servers` may be machines or addresses."""
        asked = [getattr(server, "mesh", server) for server in servers]
        command = ["join", token, "--server", ",".join(asked), *self.place()]
        done = self.cli(*command, *(["--replace"] if replace else []), check=check)
        if done.returncode == 0 and not replace:
            self.configure(**settings)
        return done

    def become_member(self, first, **settings):
        """Joins with a new token from another machine, starts, and waits until it is a voter. Returns the result of
        `join`."""
        joined = self.join(token(first), first, check=True, **settings)
        self.start()
        wait_for(lambda: first.members().get(self.name) == "voter", 30, f"{self.name} to vote")
        return joined

    def configure(self, **settings):
        """Configures what separates the nodes on one machine, and additional lines below a key."""
        text = self.config.read_text()
        settings = {
            "api": [f"listen: 127.0.0.1:{self.api_port}", f"socket: {self.socket}"],
            "mount": ["immutable: off"],
            **settings,
        }
        for key, lines in settings.items():
            block = "".join(f"  {line}\n" for line in lines)
            if f"{key}:\n" in text:
                text = text.replace(f"{key}:\n", f"{key}:\n{block}", 1)
            else:
                text += f"{key}:\n{block}"
        self.config.write_text(text)
        return self

    # The process

    def spawn(self, program=None, inside=(), **options):
        """Starts the daemon without waiting. `inside` is a command prefix, such as `setpriv`."""
        command = [*self.inside, *inside, program or self.program, "node", *self.options]
        options.setdefault("env", os.environ | self.environment)
        self.process = spawn(*command, log=self.directory / "log", **options)
        self.pid, self.killed, self.paused = self.process.pid, False, False

    def start(self, ready=True, **options):
        """With `ready`, it waits until the node serves. The options are those of `spawn`."""
        self.spawn(**options)
        if ready:
            wait_for(self.serves, 60, f"{self.name} to serve")
        return self

    def stop(self, how=signal.SIGTERM, deadline=60):
        """Stops the daemon and returns its exit code, or None if it was never started."""
        if self.process is None:
            return None
        if self.is_alive():
            self.process.send_signal(how)
        self.killed = True
        return end_process(self.process, deadline)

    def is_alive(self):
        return self.process is not None and self.process.poll() is None

    def serves(self):
        assert self.is_alive(), f"{self.name} ended: {self.log()[-2000:]}"
        return self.is_ready()

    def ends(self, deadline=30):
        """Waits until the node exits by itself, and returns its exit code."""
        wait_for(lambda: not self.is_alive(), deadline, f"the end of {self.name}")
        self.killed = True
        return self.process.returncode

    def daemon_pid(self):
        return wait_for(lambda: children(self.pid), LONG, "a daemon")[0]

    def wipe(self) -> None:
        shutil.rmtree(self.data)

    def reinstall(self) -> None:
        self.wipe()
        shutil.rmtree(self.directory / "tls")
        self.config.unlink()

    def cli_sqlite(self, name, statement):
        return run("sqlite3", self.db(name), statement, check=False)

    def clear(self):
        """Removes by force whatever is left after a failure."""
        if self.is_alive():
            self.process.kill()
            end_process(self.process, 60)
        unmount_below(self.directory)

    # The faults of a machine on a network

    def pids(self):
        return [int(pid) for pid in run("ip", "netns", "pids", self.name).stdout.split()]

    def signal(self, how, pids=None):
        for pid in self.pids() if pids is None else pids:
            with suppress(ProcessLookupError, FileNotFoundError):
                if how == signal.SIGSTOP:
                    pause_process(pid)
                else:
                    os.kill(pid, how)

    def set_link(self, state):
        set_link(self.name, state)

    def unplug(self):
        self.set_link("nomaster")

    def freeze(self):
        self.unplug()
        self.signal(signal.SIGSTOP)
        self.paused = True

    def power_off(self):
        self.freeze()
        pids = self.pids()
        self.signal(signal.SIGKILL, pids)
        isolation.end_mount(self.mount)
        end_process(self.process)
        wait_for(lambda: not any(map(is_alive, pids)), LONG, f"the end of {self}")
        self.killed, self.paused = True, False

    def addresses(self):
        return run("ip", "-n", self.name, "-brief", "address", "show", "eth0").stdout.split()[2:]

    def has(self, address):
        return any(own.startswith(f"{address}/") for own in self.addresses())

    def repair(self):
        self.set_link("master br0")
        self.signal(signal.SIGCONT)
        self.paused = False
        if not self.is_alive():
            self.start(ready=False)

    def limit_link(self, mbit: int) -> None:
        """Limits what the machine receives."""
        shape = f"root tbf rate {mbit}mbit burst 256kb latency 50ms"
        run("tc", "-n", SWITCH, "qdisc", "replace", "dev", self.name, *shape.split())

    def fail(self) -> None:
        self.power_off()
        self.set_link("master br0")


@contextmanager
def taken_down(made):
    """Stops the machines in the list at the end of the block, and clears them if a clean stop fails."""
    try:
        yield made
    finally:
        try:
            for one in reversed(made):
                one.stop()
        finally:
            for one in made:
                one.clear()


def leader_of(machines):
    """Waits until one of the machines is the primary, and returns it."""

    def primaries():
        return [one for one in machines if not one.killed and one.is_primary()]

    return wait_for(primaries, 20, "a primary")[0]


def token(machine, *options):
    """Creates a join token. The command is retried while there is no leader."""

    def made():
        done = machine.ask_cli("token", "create", *options, check=False)
        assert done.returncode in (0, TRY_AGAIN), done.stderr
        return done.stdout.strip()

    return wait_for(made, 30, "a token")
