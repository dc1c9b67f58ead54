"""A witness that a test starts itself, and what nodes report about theirs."""

import signal
from contextlib import contextmanager
from pathlib import Path

from harness.processes import LONG, end_process, free_port, run, spawn, wait_for


class Witness:
    def __init__(self, directory, program, address=None, inside=()):
        """`inside` is a command prefix, such as `nsenter`."""
        self.directory, self.program, self.inside = Path(directory), program, inside
        self.address = address or f"127.0.0.1:{free_port()}"
        self.data, self.log, self.process = self.directory / "data", self.directory / "log", None
        self.directory.mkdir(parents=True, exist_ok=True)

    @classmethod
    def on(cls, network, name, directory, program):
        """A witness in the network's namespace of this name."""
        return cls(directory / name, program, f"{network.address(name)}:4322", network.inside(name))

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        self.stop()

    def start(self):
        self.log.write_text("")
        command = [*self.inside, self.program, "witness", "--data-dir", self.data]
        self.process = spawn(*command, "--listen", self.address, log=self.log)
        wait_for(lambda: "lfsw1." in self.log.read_text(), LONG, "the witness's token")
        return self

    def stop(self, how=signal.SIGTERM):
        """Returns the exit code."""
        if self.process is None:
            return None
        if self.process.poll() is None:
            self.process.send_signal(how)
        return end_process(self.process)

    @property
    def token(self):
        return (self.data / "token").read_text().strip()

    @contextmanager
    def unable_to_write(self):
        """Its disk looks fine, and only a real write fails."""
        obstacle = self.data / ".witness.json.tmp"

        def is_placed():
            # The witness has a file of this name while it writes.
            return run("mkdir", obstacle, check=False).returncode == 0

        wait_for(is_placed, LONG, "the end of a write")
        try:
            yield
        finally:
            obstacle.rmdir()

    def add_to(self, node, token=None, check=True, address=None):
        command = ["member", "add-witness", address or self.address, "--token", token or self.token]
        return run(self.program, *command, "--config", node.config, check=check)


def witness_of(node):
    """The field `witness` of the node's status. It is empty if the node has none, or does not answer."""
    code, status = node.ask("/cluster")
    return (status.get("witness") if code == 200 else None) or {}


def wait_until_vote_is_free(nodes):
    """Waits until each node reports that the witness votes, and that both nodes have all data."""

    def is_free(witness):
        return witness.get("votes") and not witness["holder"] and not witness["has_one_copy"]

    wait_for(lambda: all(is_free(witness_of(node)) for node in nodes), LONG, "the witness's vote")
