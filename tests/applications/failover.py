"""One application on one node of a cluster, and its move to another node when its machine is lost."""

import http.client
import os
import shutil
import signal
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from harness import ROOT, end_process, isolation, run, spawn, wait_for
from harness.api import request, try_request
from harness.processes import LONG, TIMEOUT_FACTOR, free_port

# What is written is on a majority within so many seconds (written-back).
WRITTEN_BACK = 5
# An application starts within so many seconds, and the locks of a lost machine end within as many.
START = 120
# `address` is where clients reach Gitea.
GITEA_CONFIG = """
RUN_USER = {account}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = http://{address}/
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
SQLITE_TIMEOUT = 30000
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[actions]
ENABLED = false
"""


def program(name):
    """Finds what tests/scripts/setup.sh has installed, or else a program on PATH."""
    tools = ROOT / "target" / "tools"
    directories = [tools / "gitea" / "bin", tools / "chromadb" / "bin", tools / "bin"]
    found = shutil.which(name, path=os.pathsep.join([*map(str, directories), os.environ["PATH"]]))
    assert found, f"there is no {name}: tests/scripts/setup.sh applications"
    return found


class Site:
    """`directory` is the application's directory on the mount. It has the same path on every node, as it has on real
    machines. `local` is a directory outside the mount that all users can reach."""

    def __init__(self, cluster, log):
        self.cluster, self.log, self.process = cluster, log, None
        self.port = free_port()
        self.local = Path(tempfile.mkdtemp())
        self.local.chmod(0o755)
        self.directory = self.local / "app"
        self.directory.mkdir()
        self.node = cluster.leader()
        run("mkdir", self.node.mount / "app")
        run("mount", "--bind", self.node.mount / "app", self.directory)

    def start(self, *command, ready, **options):
        """Returns when the application answers at the path `ready`."""
        self.process = spawn(*command, log=self.log, start_new_session=True, **options)

        def answers():
            assert self.process.poll() is None, self.log.read_text(errors="replace")[-4000:]
            return try_request(self.connection(), ready)[0] == 200

        wait_for(answers, START, f"an answer at {ready}")

    def connection(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=LONG * TIMEOUT_FACTOR)

    def ask(self, path, body=None, **headers):
        """Returns the answer to a GET, or to a POST of `body`. The request has to succeed."""
        headers["Content-Type"] = "application/json"
        method = "GET" if body is None else "POST"
        code, answer = request(self.connection(), path, method, body, headers)
        assert code in (200, 201), f"{method} {path}: {code} {answer}"
        return answer

    def kill(self):
        if self.process:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)

    def lose_machine(self):
        """Lets the promised time pass, and kills the daemon and the application. Then `directory` is that of another
        node, on which the application's lock files are free."""
        time.sleep(WRITTEN_BACK * TIMEOUT_FACTOR)
        # The daemon goes first. Otherwise the end of the application would close its files, and so publish them.
        self.cluster.kill(self.node)
        self.kill()
        isolation.end_mount(self.node.mount)
        end_process(self.process)
        self.process = None
        run("umount", "--lazy", self.directory)

        self.node = self.cluster.followers()[0]
        self.node.barrier()
        run("mount", "--bind", self.node.mount / "app", self.directory)
        # An application ends at its start if the lost machine's lease still holds its lock.
        for path in run("find", self.directory, "-iname", "lock").stdout.splitlines():
            run("flock", path, "true", deadline=START)

    def close(self):
        self.kill()
        if self.process:
            end_process(self.process)
        run("umount", "--lazy", self.directory, check=False)
        self.directory.rmdir()
        shutil.rmtree(self.local)
