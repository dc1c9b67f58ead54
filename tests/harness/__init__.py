"""A cluster of real processes on this machine, and applications on its mounts.

    from harness import LOG_SCHEMA, DevCluster

    cluster = DevCluster(directory).start()
    cluster.create("app.db", *LOG_SCHEMA)
    with cluster.writing("app.db", *cluster.followers()) as writers:
        cluster.kill(cluster.leader())
    cluster.check_log("app.db", writers)

There are two ways to start nodes:

- `DevCluster` runs `litefs-py dev`, with either engine. The fixture `cluster` (fixtures.py) gives a test a running one.
- `Machine` is one `litefs-py node`, which `init` or `join` sets up, on the loopback interface or in a `Network`.
  It may have a disk and a supervisor of its own. site.py arranges three of them on a switch, and places.py with the manual's paths.

node.py has what a test can ask of any node, and cluster.py of several. applications.py has the programs that use a
mount, guards.py those under `litefs-py run`, and tiers.py says which cases run in CI. What only one suite uses is in
that suite's directory. Only fixtures.py, plugin.py, places.py and tiers.py need pytest.
"""

from harness.applications import LOG_SCHEMA, Client, SqlError, Writer, shell
from harness.dev_cluster import DevCluster
from harness.machine import Machine, taken_down, token
from harness.node import Node
from harness.processes import (
    LONG,
    Hung,
    die_with_parent,
    end_process,
    is_alive,
    run,
    spawn,
    wait_for,
)
from harness.programs import PROGRAM, ROOT

__all__ = [
    "LOG_SCHEMA",
    "LONG",
    "PROGRAM",
    "ROOT",
    "Client",
    "DevCluster",
    "Hung",
    "Machine",
    "Node",
    "SqlError",
    "Writer",
    "die_with_parent",
    "end_process",
    "is_alive",
    "run",
    "shell",
    "spawn",
    "taken_down",
    "token",
    "wait_for",
]
