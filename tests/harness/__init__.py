"""A cluster of real processes on this machine, and applications on its mounts.

    from harness import LOG_SCHEMA, DevCluster

    cluster = DevCluster(folder).start()
    cluster.create("app.db", *LOG_SCHEMA)
    with cluster.writing("app.db", *cluster.followers()) as writers:
        cluster.kill(cluster.leader())
    cluster.check_log("app.db", writers)

The fixture `cluster` (fixtures.py) gives a test a running cluster. The most common names can be imported
from here, and the others from their modules:

    node.py              one node, as its API, its mount and its process show it
    cluster.py           the leader, faults, and what must be the same on all nodes
    applications.py      applications on a mount: Client, Writer, Rover, the sqlite3 shell
    processes.py         processes and deadlines
    api.py               HTTP requests to a node
    programs.py          the programs under test, and whether this machine can run them
    backups.py, s3.py    targets of the backup, Litestream, and an S3 server
    event_stream.py      the events of a cluster, by a stream or a webhook
    guards.py            `litefs-py run`, with counter.py as its application
    plugin.py            namespaces, a known environment and processor time, for every test that pytest runs
    crashes.py           a daemon that is killed between its work and its answer; answer_killer.py does that
    mount_points.py      checks of the directory beneath the mount
    systemd.py           the socket on which systemd is notified
    small_disk.py        a disk that runs out of room for blocks
    faulty_disk.py       a disk that is slow, hangs or is full
    stuck_mount.py       a mount that reads no more requests
    slow_calls.py        a daemon whose system calls are delayed
    slow_links.py        a distant machine, and a router with long queues
    witness.py           `litefs-py witness`
    exit_codes.py        the exit codes of litefs-py

Ways to start nodes:

    dev_cluster.py       `litefs-py dev`
    machine.py           the operator's commands: init, token create, join, node
    places.py            the same on three machines with the manual's paths
    site.py              the same on three machines in network namespaces, with a client
    faulty_site.py       that site with faulty disks
    client_network.py    a second network for its clients
    supervised.py        single daemons that are started again whenever they end; descriptor_store.py keeps their mounts
    litefs_cluster.py    `litefs-py dev` with LiteFS; bare_litefs.py: LiteFS alone, with consul.py

These build on network.py, partitions.py, certificates.py and isolation.py. churn.py has the operations for leak
tests. Only fixtures.py, plugin.py and places.py need pytest. The others use only the standard library.
"""

from harness.applications import LOG_SCHEMA, Client, Rover, SqlError, Writer, shell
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
    "Rover",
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
