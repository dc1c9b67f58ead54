"""What a failover would lose is reported, and a directory of the machine can be replaced by one on the mount."""

import socket
import sys
from contextlib import contextmanager

import pytest

from harness import LONG, run, wait_for
from harness.guards import LONG_LEASE, Guard, application_name, wait_for_state

NO_PORTS = (None, None)
KEEPS_OPEN = """
import sqlite3, sys, time
connections = [sqlite3.connect(path, isolation_level=None, timeout=60) for path in sys.argv[1:]]
for connection in connections:
    connection.execute("create table t(x)")
time.sleep(600)
"""


@pytest.fixture
def name(request):
    return application_name(request.node.name)


@contextmanager
def started(guard):
    try:
        yield guard.start()
    finally:
        guard.stop()
        guard.node.by_socket(f"/applications/{guard.name}", "DELETE")


def warnings(node, name):
    problems = node.ask("/cluster")[1]["safety"]["problems"]
    return [one["text"] for one in problems if one["text"].startswith(f"{name}: ")]


def test_a_database_outside_the_mount_is_reported_with_its_path(cluster, name, tmp_path):
    node, other, _ = cluster.nodes
    databases = [node.mount / name / "inside.db", tmp_path / "cache.db", tmp_path / "outside.db"]
    command = [sys.executable, "-S", "-c", KEEPS_OPEN, *databases]
    options = [*LONG_LEASE, "--local", tmp_path / "cache.db"]
    with started(Guard(node, name, *options, ports=NO_PORTS, command=command)):
        (warning,) = wait_for(lambda: warnings(other, name), LONG)
        assert f"not protected on n1: it writes the database {databases[2]} outside" in warning
        assert warning in run(cluster.program, "app", "list", "--config", other.config).stdout
    wait_for(lambda: not warnings(other, name), LONG)


def test_a_planned_move_is_refused_while_a_database_would_stay_behind(cluster, name, tmp_path):
    node, other, _ = cluster.nodes
    database = tmp_path / "outside.db"
    command = [sys.executable, "-S", "-c", KEEPS_OPEN, database]
    with started(Guard(node, name, *LONG_LEASE, ports=NO_PORTS, command=command)):

        def is_refused():
            code, answer = other.by_socket(f"/applications/{name}/move", "POST")
            return code == 412 and f"keeps data in {database}, which would stay" in answer["error"]

        wait_for(is_refused, LONG)


def test_a_port_that_survives_the_kill_is_reported(cluster, name):
    node = cluster.nodes[0]
    with started(Guard(node, name, *LONG_LEASE, command=["sleep", "600"])) as guard:
        wait_for(lambda: "starting the application" in guard.log(), LONG)
        # This process listens in the application's place, as a container would that the guard has not started.
        with socket.create_server(("127.0.0.1", guard.to)):
            wait_for_state(node, name, "running")
            node.by_socket(f"/applications/{name}/stop", "POST")
            (warning,) = wait_for(lambda: warnings(node, name), LONG)
            assert f"127.0.0.1:{guard.to} still answers" in warning


def test_the_command_docker_is_refused(cluster, name):
    guard = Guard(cluster.nodes[0], name, command=["docker", "compose", "up"])
    assert "--compose" in guard.refusal()


def test_a_replicated_directory_hides_the_local_one_while_the_application_runs(
    cluster, name, tmp_path
):
    node, state = cluster.nodes[0], tmp_path / "state"
    state.mkdir()
    (state / "old").write_text("local")
    command = ["sh", "-c", f"echo new > {state}/new; exec sleep 600"]
    guard = Guard(node, name, *LONG_LEASE, "--replicate", state, ports=NO_PORTS, command=command)
    assert f"{state} has files that are not on the mount" in guard.refusal()
    copy = guard.data / "host" / state.relative_to("/")
    run("mkdir", "-p", copy)
    try:
        with started(guard):
            wait_for(lambda: run("cat", copy / "new", check=False).stdout == "new\n", LONG)
            assert run("ls", state).stdout == "new\n"
    finally:
        run("rm", "-rf", f"/run/litefs-py-guards/{name}")
    assert [path.name for path in state.iterdir()] == ["old"]
