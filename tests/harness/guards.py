"""Guards (`litefs-py run`) on the nodes of a cluster, with counter.py as their application."""

import http.client
import json
import os
import signal
import sys
import zlib
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from harness.processes import (
    LONG,
    TIMEOUT_FACTOR,
    children,
    complete_lines,
    end_process,
    free_port,
    pause_process,
    run,
    spawn,
    wait_for,
)
from harness.programs import PROGRAM

COUNTER = [sys.executable, "-S", Path(__file__).with_name("counter.py")]
# For tests that are not about an expiring grant. This lease does not expire, however busy the machine is.
LONG_LEASE = ["--lease", "2m"]


def get(host, port, path="/", timeout=LONG * TIMEOUT_FACTOR):
    """The application's answer, over a new connection."""
    with closing(http.client.HTTPConnection(host, port, timeout=timeout)) as connection:
        connection.request("GET", path)
        return json.loads(connection.getresponse().read())


class Guard:
    """The guard of one application on one node. `inside` is a command that runs it in a network namespace."""

    def __init__(self, node, name, *options, program=None, inside=(), ports=None, command=None):
        self.node, self.name, self.options = node, name, list(options)
        self.program, self.inside = program or PROGRAM, list(inside)
        self.port, self.to = ports or (free_port(), free_port())
        self.command = command or [*COUNTER, self.to]
        self.data, self.log_path = node.mount / name, node.directory / f"{name}.log"
        self.target, self.process = ["--config", node.config], None

    def __repr__(self):
        return f"the guard of {self.name} on {self.node}"

    def arguments(self):
        ports = ["--listen", f":{self.port}", "--to", f"127.0.0.1:{self.to}"] if self.to else []
        guard = [self.program, "run", self.name, "--data", self.data, *ports, *self.target]
        return [*self.inside, *guard, *self.options, "--", *self.command]

    def start(self):
        """Returns when the cluster has accepted it."""
        self.log_path.touch()
        before = len(self.log())
        self.process = spawn(*self.arguments(), log=self.log_path)

        def is_accepted():
            assert self.process.poll() is None, self.log()[before:]
            return " is ready to run " in self.log()[before:]

        wait_for(is_accepted, LONG, self)
        return self

    def refusal(self):
        """Returns the line of error output with which the guard refuses to start."""
        done = run(*self.arguments(), check=False)
        assert done.returncode >= 64 and not done.stdout, done
        (line,) = done.stderr.splitlines()
        return line

    def log(self):
        return self.log_path.read_text(errors="replace")

    def started_epochs(self):
        complete = complete_lines(self.log_path).splitlines()
        lines = [line for line in complete if line.startswith("started ")]
        return [json.loads(line.partition(" ")[2])["epoch"] for line in lines]

    def get(self, path="/"):
        return get("127.0.0.1", self.port, path)

    def kill(self, with_watchdog=False):
        # A stopped guard does not notice the end of its watchdog, nor a stopped watchdog that of its guard.
        pids = [self.process.pid, *(children(self.process.pid) if with_watchdog else ())]
        for pid in pids:
            pause_process(pid)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        end_process(self.process)

    def stop(self):
        """Stops the guard, and returns its exit code."""
        if self.process is None:
            return None
        with suppress(ProcessLookupError):
            self.process.send_signal(signal.SIGCONT)
            self.process.terminate()
        return end_process(self.process, 60)


def application_name(test_name: str) -> str:
    """A short, valid name that differs between the tests that share a cluster."""
    return f"app-{zlib.crc32(test_name.encode()):08x}"


def status_of(node, name):
    """Returns this node's status of the application. It is empty if the node does not answer or does not know the
    name."""
    code, status = node.ask(f"/applications/{name}")
    return status if code == 200 else {}


def wait_for_state(node, name, state, /, deadline=LONG, **more):
    """Returns the status as soon as it has this state, and these other values."""

    def matching():
        status = status_of(node, name)
        return {"state": state, **more}.items() <= status.items() and status

    try:
        return wait_for(matching, deadline)
    except AssertionError:
        raise AssertionError(f"not {state} {more}, but {status_of(node, name)}") from None


@contextmanager
def running(node, name, *options):
    """Runs an idle application on this node during the block, and removes it from the cluster afterwards."""
    guard = Guard(node, name, *LONG_LEASE, *options, ports=(None, None), command=["sleep", "600"])
    try:
        guard.start()
        wait_for_state(node, name, "running")
        yield guard
    finally:
        guard.stop()
        node.by_socket(f"/applications/{name}", "DELETE")


def check_counts(node, name, answers):
    """one-instance: the counts are 1, 2, 3 and so on, no epoch wrote after a later one, and every answer is among them."""
    node.barrier()
    query = "SELECT n, epoch FROM counts ORDER BY rowid"
    rows = [tuple(row) for row in node.sql(f"{name}/counts.db", query)]
    assert [count for count, _ in rows] == list(range(1, len(rows) + 1)), rows
    in_file = [int(line) for line in run("cat", node.mount / name / "counts.log").stdout.split()]
    for epochs in ([epoch for _, epoch in rows], in_file):
        assert epochs == sorted(epochs), epochs
    counted = [answer for answer in answers if "count" in answer]
    assert counted and {(one["count"], one["epoch"]) for one in counted} <= set(rows), rows
    for epoch in {one["epoch"] for one in counted}:
        appended = sum(one["epoch"] == epoch and "file" not in one for one in counted)
        assert in_file.count(epoch) >= appended, in_file
