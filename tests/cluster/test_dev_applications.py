"""Added applications on a `dev` cluster, which runs their guards without systemd. test_tutorial.py has the usual path."""

import json
import os
import signal
import socket
from pathlib import Path

import pytest

from harness import wait_for
from harness.processes import processes_of

USAGE, NO_INPUT, UNAVAILABLE, CANNOT_CREATE, NO_PERMISSION = 64, 66, 69, 73, 77
# It says who it is, in its log and in a file that it names by a path on n1's mount.
SAYS = 'echo "{word} on $LITEFS_PY_APP_NODE" | tee {file}; exec sleep 100000'


@pytest.fixture
def app(cluster):
    def ask(verb, *arguments, check=True):
        return cluster.command(
            "app", verb, "--dir", cluster.directory, *arguments, check=check, deadline=90
        )

    return ask


def instances(cluster):
    """The nodes on which a process of an application runs."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            variables = (process / "environ").read_bytes().split(b"\0")
        except OSError:
            continue
        for node in ("n1", "n2", "n3"):
            if os.fsencode(f"LITEFS_PY_APP_DATA={cluster.directory}/{node}/mount/own") in variables:
                found.add(node)
    return found


def test_what_cannot_work_is_refused_with_the_reason(cluster, app):
    assert "litefs-py app add" in app("list").stdout
    for option in (["--replicate", "/srv/web"], ["--address", "192.0.2.1"]):
        done = app("add", "web", "--yes", *option, "--", "true", check=False)
        assert (done.returncode, f"{option[0]} needs real machines" in done.stderr) == (USAGE, True)
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as taken:
        ports = ["--listen", f"127.0.0.1:{taken.getsockname()[1]}", "--to", "1"]
        done = app("add", "web", "--yes", *ports, "--", "true", check=False)
    assert (done.returncode, "cannot listen on" in done.stderr) == (CANNOT_CREATE, True)
    api = f"unix:{cluster.directory}/n1/api.sock"
    done = cluster.command("app", "add", "web", "--api", api, "--yes", "--", "true", check=False)
    assert (done.returncode, "without --api" in done.stderr) == (NO_PERMISSION, True)
    os.chown(cluster.directory / "n1/data", 65534, -1)
    done = app("add", "web", "--yes", "--", "true", check=False)
    os.chown(cluster.directory / "n1/data", 0, -1)
    assert (done.returncode, "run this as that user" in done.stderr) == (NO_PERMISSION, True)
    assert json.loads(app("list", "--json").stdout) == []


def test_an_application_follows_a_kill_an_update_and_a_restart_of_the_cluster(cluster, app):
    def command(word):
        return [
            "--",
            "sh",
            "-c",
            SAYS.format(word=word, file=cluster.directory / "n1/mount/own/said"),
        ]

    def listed():
        return json.loads(app("list", "--json").stdout)[0]

    def has_said(line):
        wait_for(lambda: f"{line}\n" in app("logs", "web").stdout, 30, line)
        assert "tee:" not in app("logs", "web").stdout

    app("add", "web", "--data", "own", "--yes", *command("first"))
    has_said("first on n1")
    first = cluster.nodes[0]
    cluster.kill(first)
    wait_for(lambda: instances(cluster) in ({"n2"}, {"n3"}), 30, "the failover")
    has_said(f"first on {listed()['node']}")

    app("update", "web", "--yes", *command("second"))
    cluster.restart(first)
    wait_for(lambda: "n1" in listed()["standbys"], 30, "n1 to get the update")
    app("move", "web", "--to", "n1")
    has_said("second on n1")

    assert cluster.stop() == 0
    assert not instances(cluster) and not cluster.leftovers()
    cluster.start()
    wait_for(lambda: instances(cluster), 30, "the start")
    app("remove", "web", "--yes")
    assert not instances(cluster)

    def left():
        """The installations, and the copy of the data for an update, in a directory that all applications share."""
        return [path for path in cluster.directory.glob("n*/apps/**/*") if path.name != ".undo"]

    wait_for(lambda: not left(), 10, "the installations to go")


def test_a_command_that_fails_leaves_its_reason_in_the_log(app):
    failing = ["sh", "-c", "echo no such table >&2; exit 3"]
    done = app("add", "bad", "--yes", "--health-command", "false", "--", *failing, check=False)
    assert (done.returncode, "litefs-py app logs bad" in done.stderr) == (UNAVAILABLE, True)
    assert " n1 no such table\n" in app("logs", "bad").stdout
    app("remove", "bad", "--yes")


def test_an_agent_that_has_died_is_started_again_with_its_guards(cluster, app):
    def agents():
        return {pid for pid, line in processes_of(cluster.directory) if " app serve " in line}

    app("add", "web", "--data", "own", "--yes", "--", "sleep", "1000")
    killed = agents()
    assert len(killed) == 3
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: len(agents() - killed) == 3 and instances(cluster), 30, "the next instance")
    app("remove", "web", "--yes")
    assert not instances(cluster)


def test_with_json_an_error_has_a_code_a_message_and_advice(app):
    def error_of(*words):
        done = app(*words, "--json", check=False)
        assert done.stdout == ""
        return done.returncode, json.loads(done.stderr)

    unknown = {
        "message": 'there is no application "shop"',
        "advice": "litefs-py app list shows them",
    }
    assert error_of("history", "shop") == (NO_INPUT, {"code": "no_input", **unknown})
    code, error = error_of("move", "--too", "n2")
    assert (code, error["code"], "'--too'" in error["message"]) == (USAGE, "usage", True)
