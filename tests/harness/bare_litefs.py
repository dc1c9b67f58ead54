"""Runs LiteFS without a litefs-py daemon, to observe its real behaviour."""

import contextlib
import ctypes
import json
import signal
import sqlite3
import subprocess
from pathlib import Path

from harness.consul import Consul
from harness.litefs import litefs_json, litefs_request
from harness.processes import free_port, spawn, wait_for

MNT_FORCE, MNT_DETACH = 1, 2


class Bare:
    """One LiteFS in a directory."""

    def __init__(self, binary, directory, consul, name="n1", ttl="2s"):
        self.binary, self.directory, self.name = binary, Path(directory), name
        self.port, self.mount = free_port(), self.directory / "mount"
        self.data = self.directory / "data"
        self.config = self.directory / "litefs.yml"
        self.directory.mkdir(parents=True, exist_ok=True)
        self.config.write_text(
            json.dumps(
                {
                    "data": {"dir": str(self.data)},
                    "fuse": {"dir": str(self.mount)},
                    "http": {"addr": f"127.0.0.1:{self.port}"},
                    "lease": {
                        "type": "consul",
                        "hostname": name,
                        "advertise-url": f"http://127.0.0.1:{self.port}",
                        "candidate": True,
                        "reconnect-delay": "100ms",
                        "consul": {
                            "url": consul.url,
                            "key": "litefs/primary",
                            "ttl": ttl,
                            "lock-delay": "1ms",
                        },
                    },
                }
            )
        )
        self.process = None

    def start(self):
        command = [self.binary, "mount", "-no-expand-env", "-config", self.config]
        self.process = spawn(*command, log=self.directory / "log")
        wait_for(self.info, 20, "LiteFS's HTTP")
        return self

    def ask(self, path, method="GET", headers=None, timeout=10.0):
        """Returns the status code, the headers and the body."""
        return litefs_request(self.port, path, method, headers, timeout=timeout)

    def info(self):
        return litefs_json(self.port, "/info", timeout=2)

    def is_primary(self):
        return bool(self.info().get("isPrimary"))

    def primary(self, deadline=10):
        wait_for(self.is_primary, deadline, f"{self.name} to be primary")
        return self

    def open(self, database, timeout=5):
        return sqlite3.connect(f"{self.mount}/{database}", timeout=timeout, isolation_level=None)

    def log(self):
        return (self.directory / "log").read_text(errors="replace")

    def stop(self, how=signal.SIGTERM):
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.send_signal(how)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(0 if how == signal.SIGKILL else 15)
            self.process.kill()
        # A killed LiteFS can wait for its own mount (`fuse_launder_folio`) until the connection is aborted. umount(8)
        # would never start, because the child waits for the mount when it closes the test's databases.
        ctypes.CDLL(None).umount2(bytes(self.mount), MNT_FORCE | MNT_DETACH)
        return self.process.wait(60) if self.process else None


@contextlib.contextmanager
def bare(binary, directory, nodes=1, ttl="2s"):
    """Starts a fake Consul and some LiteFS nodes. The first node is the primary."""
    consul, started = Consul(), []
    try:
        for number in range(1, nodes + 1):
            started.append(
                Bare(binary, Path(directory) / f"n{number}", consul, f"n{number}", ttl).start()
            )
            started[0].primary()
        yield consul, *started
    finally:
        for one in started:
            one.stop(signal.SIGKILL)
        consul.close()


def position(mount, database):
    return (Path(mount) / f"{database}-pos").read_text().strip()
