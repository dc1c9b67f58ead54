"""The environment of both examples: a cluster of three nodes, a server of the application on each, nginx in front.

    with Balanced(folder, command, environment) as site:
        print(site.url)

nginx is Debian's, and knows nothing of the cluster. It sends a POST to another server only if it could not connect,
or after a 503 with `Retry-After`, which is what our middleware says when nothing was committed.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable
from pathlib import Path

from litefs_py.cluster import Cluster, ClusterNode, wait_for

NGINX = """
daemon off; worker_processes 1; pid {folder}/nginx.pid; error_log {folder}/nginx-error.log;
events {{ worker_connections 512; }}
http {{
  access_log off; proxy_temp_path {folder}/t1; client_body_temp_path {folder}/t2;
  fastcgi_temp_path {folder}/t3; uwsgi_temp_path {folder}/t4; scgi_temp_path {folder}/t5;
  upstream application {{
    {servers}
  }}
  server {{
    listen 127.0.0.1:{port};
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_connect_timeout 1s;
    {locations}
  }}
}}
"""
# docs/applications/django.md explains these lines.
RETRIES = """\
proxy_set_header Host $http_host;
proxy_next_upstream error timeout http_503;
proxy_intercept_errors on;
recursive_error_pages on;
error_page 503 = @retry;

location / {
    proxy_pass http://application;
}
location @retry {
    if ($upstream_http_retry_after = "") { return 503 "The service is unavailable."; }
    if ($upstream_status ~ "(503.*){5}") { return 503 "Please try again later."; }
    proxy_pass http://application;
}
"""
NO_RETRIES = """
proxy_set_header Host $http_host;
location / { proxy_pass http://application; proxy_next_upstream off; }
"""
# A view that may run twice is also retried if its server dies before it answers.
IDEMPOTENT = """
location = {path} {{ proxy_pass http://application; proxy_next_upstream error timeout http_503 non_idempotent; }}
"""


def free_ports(count: int) -> list[int]:
    """Returns different ports that are free right now."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


class Balanced:
    """`command` starts a server, and contains {address}. `environment` returns its variables for a node."""

    def __init__(
        self,
        folder: Path,
        command: list[str],
        environment: Callable[[ClusterNode], dict[str, str]],
        prepare: Callable[[ClusterNode], None],
        retries: bool = True,
        idempotent_paths: Iterable[str] = (),
    ) -> None:
        self.folder, self.command, self.environment = folder, command, environment
        self.prepare = prepare
        idempotent = "".join(IDEMPOTENT.format(path=path) for path in idempotent_paths)
        self.locations = RETRIES + idempotent if retries else NO_RETRIES
        self.cluster = Cluster(folder / "cluster")
        self.port, *ports = free_ports(4)
        self.ports = dict(zip(("n1", "n2", "n3"), ports, strict=True))
        self.url = f"http://127.0.0.1:{self.port}"
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.nginx: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Balanced:
        try:
            self.cluster.start()
            self.prepare(self.cluster.leader())
            for node in self.cluster.nodes:
                self.serve(node)
            self.balance()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in [self.nginx, *self.servers.values()]:
            if process is not None:
                end(process)
        self.cluster.heal()
        self.cluster.stop()

    def serve(self, node: ClusterNode) -> None:
        """Starts the application on a node."""
        address = f"127.0.0.1:{self.ports[node.name]}"
        command = [
            part.format(address=address, port=address.split(":")[1]) for part in self.command
        ]
        with (self.folder / f"server-{node.name}.log").open("ab") as log:
            self.servers[node.name] = subprocess.Popen(
                [sys.executable, "-m", *command],
                env={**os.environ, **self.environment(node)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        wait_for(lambda: answers(f"http://{address}"), 60, f"the server on {node.name}")

    def balance(self) -> None:
        """nginx in front of all three."""
        self.nginx = start_nginx(self.folder, self.port, self.ports.values(), self.locations)
        wait_for(lambda: answers(self.url), 30, "nginx")

    def kill(self, node: ClusterNode) -> None:
        """Simulates a machine failure by killing its daemon and its application."""
        os.killpg(self.servers[node.name].pid, signal.SIGKILL)
        self.servers.pop(node.name).wait()
        self.cluster.kill(node)

    def restart(self, node: ClusterNode) -> None:
        """Restarts the machine's daemon and application."""
        self.cluster.restart(node)
        self.serve(node)


def start_nginx(
    folder: Path, port: int, upstreams: Iterable[int], locations: str
) -> subprocess.Popen[bytes]:
    """Starts nginx on `port`, in front of the servers on the ports `upstreams`."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        raise SystemExit("no nginx: apt-get install nginx")
    servers = " ".join(f"server 127.0.0.1:{one} max_fails=1 fail_timeout=1s;" for one in upstreams)
    config = folder / "nginx.conf"
    config.write_text(NGINX.format(folder=folder, servers=servers, port=port, locations=locations))
    command = [program, "-c", str(config), "-e", str(folder / "nginx-error.log")]
    return subprocess.Popen(command, start_new_session=True)


def end(process: subprocess.Popen[bytes]) -> None:
    """Stops cleanly, or by force if that fails."""
    process.terminate()
    try:
        process.wait(20)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(20)


def answers(url: str) -> bool:
    """Returns whether anything answers."""
    try:
        urllib.request.urlopen(f"{url}/health/liveness", timeout=5).close()
    except urllib.error.HTTPError as error:
        error.close()
        return True
    except OSError:
        return False
    return True


def stay(site: Balanced, what: str) -> None:
    """Runs until Ctrl-C."""
    print(f"{what} at {site.url}\nnodes below {site.cluster.folder}; Ctrl-C ends all", flush=True)
    try:
        while True:
            time.sleep(3600)
    except KeyboardInterrupt:
        print()
