"""A command writes only where a failover loses nothing, as the user it should be, and says when it fails."""

import errno
import json
import os
import socket
import sys
from contextlib import ExitStack, contextmanager

import pytest

from harness import LONG, run, wait_for
from harness.guards import LONG_LEASE, Guard, application_name, status_of, wait_for_state
from harness.processes import TIMEOUT_FACTOR, free_port

UNAVAILABLE, NOBODY = 69, 65534
# It runs the code of each connection, and answers with the number of the error. It logs nothing.
OBEYS = """
import os, socket, sqlite3, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while client := server.accept()[0]:
    with client:
        if code := client.recv(4096):
            try:
                exec(code)
                client.sendall(b"0")
            except (OSError, sqlite3.Error) as error:
                client.sendall(b"%d" % getattr(error, "errno", -1))
"""
# Runs a command as on a kernel without Landlock: landlock_create_ruleset, number 444, fails with ENOSYS (seccomp(2)).
WITHOUT_LANDLOCK = """
import ctypes, os, struct, sys
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, 444), (6, 0, 0, 0x50000 | 38), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
assert ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code))) == 0
os.execv(sys.argv[1], sys.argv[1:])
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
        run("rm", "-rf", f"/run/litefs-py-guards/{guard.name}")


@contextmanager
def obeying(node, name, *options, **more):
    """Yields a function that runs code in the application."""
    port, to = free_port(), free_port()
    command = [sys.executable, "-IS", "-c", OBEYS, to]

    def do(code):
        with socket.create_connection(("127.0.0.1", port), LONG * TIMEOUT_FACTOR) as client:
            client.sendall(code.encode())
            return int(client.recv(100))

    with started(
        Guard(node, name, *LONG_LEASE, *options, ports=(port, to), command=command, **more)
    ):
        yield do


def warnings(node, name):
    problems = node.ask("/cluster")[1]["safety"]["problems"]
    return "\n".join(one["text"] for one in problems if one["text"].startswith(f"{name}: "))


def wait_until_steady(node, name):
    def is_steady():
        (own,) = [one for one in node.ask("/cluster")[1]["applications"] if one["name"] == name]
        return own.get("machines", {}).get(node.name, {}).get("steady_epoch") == own["epoch"]

    wait_for(is_steady, LONG, "a steady instance")


def test_a_write_outside_fails_at_once_and_is_reported(cluster, name, outside, tmp_path):
    node, other, _ = cluster.nodes
    for directory in ("uploads", "data", "relative", "moved", "linked", "kept"):
        (outside / directory).mkdir()
    (outside / "kept/old").write_text("old")
    (tmp_path / "upload").touch()
    link = node.mount / name / "link"
    with obeying(node, name) as do:
        for code, path, directory in [
            (f"open('{outside}/uploads/a', 'w')", "uploads/a", "uploads"),
            (f"os.makedirs('{outside}/new/below')", "new", "new"),
            (f"os.chdir('{outside}'); open('relative/a', 'w')", "relative/a", "relative"),
            (f"os.rename('{tmp_path}/upload', '{outside}/moved/a')", "moved/a", "moved"),
            (f"os.symlink('{outside}/linked', '{link}'); open('{link}/a', 'w')", "linked/a", "linked"),
            (f"open('{outside}/kept/old', 'r+')", "kept/old", "kept"),
            (f"os.mkdir('below', dir_fd=os.open('{outside}/data', 0))", "data/below", "data/below"),
            (f"os.symlink('a', '{outside}/data/link')", "data/link", "data"),
            (f"os.rmdir('{outside}/moved')", "moved", ""),
            (f"socket.socket(socket.AF_UNIX).bind('{outside}/data/socket')", "data/socket", "data"),
            # The child is gone before anybody can look at its directory.
            (f"if os.system('cd {outside}/data; exec touch brief'): raise sqlite3.Error", "data/brief", "data"),
            (f"sqlite3.connect('{outside}/data/a.db').execute('create table t(x)')", "data/a.db", "data"),
        ]:  # fmt: skip
            assert do(code) in (errno.EACCES, errno.EXDEV, -1), code
            wanted = f"it may not write {outside}/{path}; give --replicate or --local for {outside / directory}"
            wait_for(lambda wanted=wanted: wanted in warnings(other, name), LONG, wanted)
        for change in ("unlink(%r)", "truncate(%r, 0)"):
            assert do("os." + change % f"{outside}/kept/old") == errno.EACCES
        assert status_of(node, name)["grants"] == 1
    assert [path for path in outside.rglob("*") if path.is_file()] == [outside / "kept/old"]
    assert (outside / "kept/old").read_text() == "old"


def test_replicated_local_and_temporary_paths_can_be_written(cluster, name, outside, tmp_path):
    node = cluster.nodes[0]
    (outside / "state").mkdir()
    (outside / "single.log").touch()
    local = ["--local", outside / "missing/cache", "--local", outside / "single.log"]
    with obeying(node, name, "--replicate", outside / "state", *local) as do:
        for top in (node.mount / name, outside / "state", outside / "missing/cache", tmp_path):
            move = f"os.mkdir('{top}/d'); open('{top}/a', 'w').close(); os.rename('{top}/a', '{top}/d/a')"
            assert do(move) == 0, top
        for path in (outside / "single.log", "/dev/null", "/dev/stdout"):
            assert do(f"open('{path}', 'a').close()") == 0, path
        assert do(f"os.makedirs('{outside}', exist_ok=True)") == 0
        assert do(f"os.mkdir('{outside}/__pycache__')") == errno.EACCES
        wait_until_steady(node, name)
        assert not warnings(node, name)


def test_signals_interrupt_no_call_on_a_local_disk(cluster, name, tmp_path):
    code = f"""
import signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.0002, 0.0002)
try:
    for _ in range(2000):
        os.mkdir("{tmp_path}/a"); os.rename("{tmp_path}/a", "{tmp_path}/b"); os.rmdir("{tmp_path}/b")
finally:
    signal.setitimer(signal.ITIMER_REAL, 0)
"""
    with obeying(cluster.nodes[0], name) as do:
        assert do(code) == 0


def test_a_share_that_is_mounted_later_on_a_local_path_can_be_written(cluster, name, outside):
    share = outside / "share"
    with obeying(cluster.nodes[0], name, "--local", share) as do, ExitStack() as mounts:
        for _ in range(2):
            assert do(f"open('{share}/a', 'w').close()") == 0
            run("mount", "--types", "tmpfs", "share", share)
            mounts.callback(run, "umount", "--lazy", share)
            wait_for(lambda: do(f"open('{share}/b', 'w').close()") == 0, LONG, "a write")
            assert os.listdir(share) == ["b"]
        assert status_of(cluster.nodes[0], name)["grants"] == 1


def test_a_kernel_without_landlock_is_reported_until_that_is_accepted(cluster, name, outside):
    node, old = cluster.nodes[0], [sys.executable, "-IS", "-c", WITHOUT_LANDLOCK]
    with obeying(node, name, inside=old) as do:
        assert do(f"open('{outside}/a', 'w').close()") == 0
        wait_for(lambda: "this kernel lacks Landlock" in warnings(node, name), LONG)
    with obeying(node, name, "--local", "/", inside=old) as do:
        assert do(f"open('{outside}/b', 'w').close()") == 0
        wait_until_steady(node, name)
        assert not warnings(node, name)


def test_a_command_runs_as_its_user_and_is_given_its_data(cluster, name, outside):
    node, state = cluster.nodes[0], outside / "state"
    state.mkdir()
    command = ["sh", "-c", f"id -un > {state}/new; mv {state}/new {state}/who; exec sleep 600"]

    def guard(*options):
        return Guard(node, name, *LONG_LEASE, *options, ports=(None, None), command=command)

    assert "cannot enter" in guard("--user", "nobody").refusal()
    with started(guard("--user", "nobody", "--replicate", state)):
        wait_for(lambda: run("cat", state / "who", check=False).stdout == "nobody\n", LONG)
        assert run("stat", "--format=%u", state).stdout == f"{NOBODY}\n"


def test_an_application_without_a_port_that_exits_at_once_never_runs(cluster, name):
    states, node = set(), cluster.nodes[0]

    def has_failed():
        states.add(status_of(node, name).get("state"))
        return status_of(node, name).get("failure")

    with started(Guard(node, name, *LONG_LEASE, ports=(None, None), command=["sleep", "0.2"])):
        assert "exits before it is ready" in wait_for(has_failed, LONG)
    assert "running" not in states


def test_an_application_that_keeps_crashing_is_reported(cluster, name):
    node = cluster.nodes[0]
    with obeying(node, name) as do:
        for _ in range(2):
            with pytest.raises(ValueError):
                do("os._exit(3)")
            wait_for(lambda: status_of(node, name)["state"] != "running" or do("0") == 0, LONG)
        wait_for(lambda: "had to be started again (exit status: 3)" in warnings(node, name), LONG)
        wait_for(lambda: not warnings(node, name), LONG, "a steady instance")


@pytest.fixture
def app(cluster, name):
    def ask(verb, *arguments, check=True):
        words = ["app", verb, name, "--dir", cluster.directory, *arguments]
        return cluster.command(*words, check=check, deadline=90)

    yield ask
    ask("remove", "--yes", check=False)


def test_the_plan_and_the_check_of_app_add_name_the_path(app, outside):
    command = ["--", "sh", "-ec", 'date > "$0/started"; exec sleep 600', outside]
    done = app("add", "--yes", *command, check=False)
    assert f"it can only read {outside}; if it writes there" in done.stdout
    assert done.returncode == UNAVAILABLE
    assert (
        f"may not write {outside}/started; give --replicate or --local for {outside}" in done.stderr
    )
    app("update", "--yes", "--local", outside)
    assert (outside / "started").exists()


def test_a_refused_write_of_app_exec_says_nothing_about_the_application(
    cluster, app, name, outside
):
    script = (
        'until test -e "$LITEFS_PY_APP_DATA/go"; do sleep 0.1; done; touch "$0/own"; exec sleep 600'
    )
    app("add", "--yes", "--prefer", "n1", "--lease", "20s", "--", "sh", "-c", script, outside)
    node = cluster.nodes[0]
    assert app("exec", "--", "touch", outside / "other", check=False).returncode
    app("exec", "--", "touch", node.mount / name / "go")
    wait_for(lambda: f"may not write {outside}/own" in warnings(node, name), LONG)
    wait_for(lambda: f"may not write {outside}/own" in app("logs").stdout, LONG)
    assert f"may not write {outside}/other" not in app("logs").stdout


def test_a_new_command_runs_as_the_owner_of_its_data(cluster, app, name):
    data = cluster.nodes[0].mount / name
    run("install", "--directory", "--owner", NOBODY, data)
    with ExitStack() as modes:
        for above in data.parents[:-2]:
            modes.callback(above.chmod, above.stat().st_mode)
            above.chmod(above.stat().st_mode | 0o001)
        command = ["--", "sh", "-c", 'id -un >> "$LITEFS_PY_APP_DATA/who"; exec sleep 600']
        assert "runs as nobody" in app("add", "--yes", *command).stdout
        assert "runs as nobody" in app("update", "--yes", "--lease", "1m").stdout
        assert run("cat", data / "who").stdout == "nobody\nnobody\n"


def test_an_added_application_does_not_run_on_a_machine_with_an_older_version(cluster, app, name):
    """A machine is a standby only if its stated version is at least the highest one that has run on the data."""

    def state(node, version):
        app("update", "--yes", "--node", node, "--app-version", version)

    def wait_until_standbys(*wanted):
        first = cluster.nodes[0]
        wait_for(lambda: status_of(first, name)["standbys"] == list(wanted), LONG, wanted)

    told = app(
        "add", "--yes", "--prefer", "n1", "--app-version", "1.10", "--", "sleep", "600"
    ).stdout
    assert "n2 is no standby: its version is unknown" in told
    state("n2", "1.10")
    wait_until_standbys("n2")
    state("n3", "1.9")
    older = "n3 is no standby: its version 1.9 is older than 1.10"
    wait_for(lambda: older in warnings(cluster.nodes[0], name), LONG, older)
    wait_for_state(cluster.nodes[0], name, "running")
    wait_until_standbys("n2")
    assert app("move", "--to", "n3", check=False).returncode
    assert json.loads(run("cat", cluster.nodes[0].mount / name / "version.json").stdout) == "1.10"
