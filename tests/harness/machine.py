"""Nodes that are set up as an operator does it: `litefs-py init`, `token create`, `join`, `node`. Each has a
folder of its own, as if it were a machine."""

import json
import os
from contextlib import contextmanager
from pathlib import Path

from harness.cluster import SLOW_ELECTIONS
from harness.exit_codes import TRY_AGAIN
from harness.node import Daemon
from harness.processes import LONG, end_process, free_port, run, unmount_below, wait_for


class Machine(Daemon):
    """One node, by its own commands."""

    def __init__(self, folder, name, program):
        self.api_port = free_port()
        super().__init__(Path(folder) / name, f"http://127.0.0.1:{self.api_port}")
        self.folder.mkdir()
        self.program, self.mesh = program, f"127.0.0.1:{free_port()}"
        # For its programs, besides what all have.
        self.environment = {}

    def cli(self, *arguments, check=False, deadline=LONG):
        environment = {**os.environ, **self.environment}
        return run(self.program, *arguments, check=check, deadline=deadline, env=environment)

    def ask_cli(self, *arguments, check=True):
        """A command that asks this node."""
        return self.cli(*arguments, "--config", self.config, check=check)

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
        """`servers`: machines, or addresses."""
        asked = [getattr(server, "mesh", server) for server in servers]
        command = ["join", token, "--server", ",".join(asked), *self.place()]
        done = self.cli(*command, *(["--replace"] if replace else []), check=check)
        if done.returncode == 0 and not replace:
            self.configure(**settings)
        return done

    def become_member(self, first, **settings):
        """Joins by a new token of another machine, starts, and returns when it votes; what `join` said."""
        joined = self.join(token(first), first, check=True, **settings)
        self.start()
        wait_for(lambda: first.members().get(self.name) == "voter", 30, f"{self.name} to vote")
        return joined

    def configure(self, **settings):
        """What keeps nodes on one machine apart, slow elections, and lines to add beneath a key."""
        text = self.config.read_text()
        timers = [f"{key}: {value}" for key, value in SLOW_ELECTIONS.items()]
        settings = {
            "api": [f"listen: 127.0.0.1:{self.api_port}", f"socket: {self.socket}"],
            "mount": ["immutable: off"],
            **settings,
            "raft": [*timers, *settings.get("raft", ())],
        }
        for key, lines in settings.items():
            block = "".join(f"  {line}\n" for line in lines)
            if f"{key}:\n" in text:
                text = text.replace(f"{key}:\n", f"{key}:\n{block}", 1)
            else:
                text += f"{key}:\n{block}"
        self.config.write_text(text)
        return self

    def start(self, ready=True):
        """`ready`: returns when it serves."""
        self.spawn(self.program, env={**os.environ, **self.environment})
        if ready:
            wait_for(self.serves, 60, f"{self.name} to serve: {self.log()[-2000:]}")
        return self

    def serves(self):
        assert self.is_alive(), f"{self.name} ended: {self.log()[-2000:]}"
        return self.is_ready()

    def ends(self, deadline=30):
        """Waits until it ends by itself; the exit code."""
        wait_for(lambda: not self.is_alive(), deadline, f"the end of {self.name}")
        self.killed = True
        return self.process.returncode

    def cli_sqlite(self, name, statement):
        return run("sqlite3", self.db(name), statement, check=False)

    def clear(self):
        """After a failure: ends by force what is left."""
        if self.is_alive():
            self.process.kill()
            end_process(self.process, 60)
        unmount_below(self.folder)


@contextmanager
def taken_down(made):
    """Stops the machines that the list has at the end, in order, and clears them if that fails."""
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
    """The one that is primary, as soon as there is one."""

    def primaries():
        return [one for one in machines if not one.killed and one.is_primary()]

    return wait_for(primaries, 20, "a primary")[0]


def token(machine, *options):
    """A new one. While there is no leader the command says so, and is given again."""

    def made():
        done = machine.ask_cli("token", "create", *options, check=False)
        assert done.returncode in (0, TRY_AGAIN), done.stderr
        return done.stdout.strip()

    return wait_for(made, 30, "a token")
