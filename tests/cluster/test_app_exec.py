"""`app exec` and `app restart` for a command on a `dev` cluster. vm-tests/applications/app_tools.py has projects and services."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from harness import LONG, PROGRAM, is_alive, run, wait_for
from harness.guards import status_of
from harness.processes import TIMEOUT_FACTOR

UNAVAILABLE, TRY_AGAIN, NO_PERMISSION = 69, 75, 77
APPLICATION = 'cd "$LITEFS_PY_APP_DATA"; echo $$ >>starts; MOOD=calm exec sleep 100000'


@pytest.fixture(scope="module")
def web(shared_cluster):
    """Returns a function that gives the words of `litefs-py app VERB web` on a node. The application runs on n1."""

    def words(verb, node, *rest):
        return [
            PROGRAM,
            "app",
            verb,
            "web",
            "--dir",
            shared_cluster.directory,
            "--node",
            node,
            *rest,
        ]

    run(*words("add", "n1", "--yes", "--lease", "20s", "--", "sh", "-c", APPLICATION), deadline=90)
    yield words
    run(*words("remove", "n1", "--yes"), deadline=90)


def starts(cluster):
    return (cluster.directory / "n1/mount/web/starts").read_text().split()


def sleeper(web):
    """Starts a command that never reads its input, and returns the client and the command's process id."""
    words = web("exec", "n2", "--", "sh", "-c", "echo $$; exec sleep 100000")
    with open("/dev/zero") as zeros:
        client = subprocess.Popen(
            words, stdin=zeros, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
    return client, int(client.stdout.readline())


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_command_runs_like_the_application_with_its_streams_and_its_exit_code(cluster, web, node):
    data = os.urandom(3 << 20)
    script = 'cat; echo "$LITEFS_PY_APP_NODE $MOOD $PWD" >&2; exit 42'
    done = subprocess.run(
        web("exec", node, "--", "sh", "-c", script),
        input=data,
        capture_output=True,
        timeout=LONG * TIMEOUT_FACTOR,
    )
    assert done.stderr.decode() == f"n1 calm {cluster.directory}/n1/mount/web\n"
    assert (done.returncode, done.stdout == data) == (42, True)


def test_a_command_that_cannot_run_or_is_killed_has_the_exit_code_of_a_shell(web):
    def outcome(*words):
        done = run(*web("exec", "n3", *words), check=False)
        return done.returncode, done.stderr.partition(": ")[2].partition(":")[0].strip()

    assert outcome("--", "no-such-program") == (127, "cannot run no-such-program")
    assert outcome("--", "sh", "-c", "kill -KILL $$") == (137, "")
    assert outcome("--service", "db", "--", "true")[0] == 126


def test_a_command_can_write_only_where_the_application_can(web, outside):
    done = run(*web("exec", "n2", "--", "touch", outside / "file"), check=False)
    assert "Permission denied" in done.stderr
    run(*web("exec", "n2", "--", "touch", "inside"))


def test_the_same_line_on_every_machine_runs_once(cluster, web):
    nodes = ["n1", "n2", "n3"]
    said = [run(*web("exec", node, "--if-active", "--", "echo", "ran")).stdout for node in nodes]
    assert said == ["ran\n", "", ""]
    before = starts(cluster)
    for node in nodes:
        run(*web("restart", node, "--if-active"), deadline=60)
    wait_for(lambda: starts(cluster) != before, LONG, "the start")
    assert len(starts(cluster)) == len(before) + 1


def test_a_restart_replaces_the_processes_and_keeps_the_machine(cluster, web):
    client, command = sleeper(web)
    before, epoch = starts(cluster), status_of(cluster.nodes[0], "web")["epoch"]
    done = json.loads(run(*web("restart", "n2", "--json"), deadline=60).stdout)
    assert (done["state"], done["node"], done["epoch"]) == ("running", "n1", epoch)
    assert not is_alive(int(before[-1])) and not is_alive(command)
    client.communicate(timeout=LONG * TIMEOUT_FACTOR)
    assert client.returncode in (128 + 15, TRY_AGAIN)
    wait_for(lambda: len(starts(cluster)) == len(before) + 1, LONG, "the start")


def test_a_command_ends_with_its_client(web):
    client, command = sleeper(web)
    client.kill()
    client.communicate()
    wait_for(lambda: not is_alive(command), LONG, "the end of the command")


def test_access_to_the_api_runs_no_command(cluster, web):
    """The API refuses a command without a valid ticket, which only root can put into the data directory."""
    node = cluster.nodes[1]
    epoch = status_of(node, "web")["epoch"]
    for ticket in ("", "0" * 32, "../identity"):
        path = f"/applications/web/commands?epoch={epoch}&ticket={ticket}"
        code, answer = node.by_socket(path, "POST")
        assert (code, "only root" in answer["error"]) == (412, True)
    api = f"unix:{cluster.directory}/n2/api.sock"
    done = run(PROGRAM, "app", "exec", "web", "--api", api, "--", "true", check=False)
    assert done.returncode == NO_PERMISSION
    assert not list(Path(cluster.directory).glob("n*/data/exec-ticket-*"))


def test_access_to_the_api_removes_no_application(cluster, web):
    """The API refuses to remove an approval without a valid ticket from root."""
    node = cluster.nodes[1]
    before = node.by_socket("/approvals")[1]
    path = f"/approvals/web?revision={before['web']['revision']}&ticket={'0' * 32}"
    code, answer = node.by_socket(path, "DELETE")
    assert (code, "only root" in answer["error"]) == (412, True)
    assert node.by_socket("/approvals") == (200, before)


def test_a_job_that_no_machine_can_run_fails_on_each(web):
    run(*web("stop", "n1"), deadline=60)
    for verb, *rest in (["exec", "--", "true"], ["exec", "--if-active", "--", "true"], ["restart"]):
        done = run(*web(verb, "n2", *rest), check=False)
        assert (done.returncode, "is stopped" in done.stderr) == (UNAVAILABLE, True)
    run(*web("start", "n1"), deadline=60)
