"""`litefs-py run` and `litefs-py app`: what operators and clients see. test_run_faults.py has the failures of machines."""

import base64
import http.server
import json
import os
import shutil
import signal
import socket
import ssl
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from harness import LONG, PROGRAM, SqlError, is_alive, run, wait_for
from harness.applications import Program
from harness.backups import Target, back_up, backing_up
from harness.event_stream import Subscriber
from harness.guards import (
    COUNTER,
    LONG_LEASE,
    Guard,
    application_name,
    check_counts,
    get,
    status_of,
    wait_for_state,
)
from harness.processes import TIMEOUT_FACTOR, free_port


class Application:
    def __init__(self, cluster, name):
        self.cluster, self.name, self.guards = cluster, name, []

    def guard(self, node, *options, name=None, **more):
        lease = [] if "--lease" in options else LONG_LEASE
        self.guards.append(Guard(node, name or self.name, *lease, *options, **more))
        return self.guards[-1]

    def start(self, *options, count=3, **more):
        """Starts the application on the first node, and then the guards of the others."""
        first, *others = [self.guard(node, *options, **more) for node in self.cluster.nodes[:count]]
        first.start()
        self.wait("running")
        for guard in others:
            guard.start()
        self.wait("running", standbys=[guard.node.name for guard in others])
        return [first, *others]

    def wait(self, state, deadline=LONG, **more):
        """Waits until all nodes report this state."""
        return [
            wait_for_state(node, self.name, state, deadline, **more)
            for node in self.cluster.running()
        ][0]

    def command(self, *arguments, check=True):
        return run(PROGRAM, *arguments, "--dir", self.cluster.directory, check=check, deadline=90)

    def steer(self, verb, *options, check=True):
        return self.command("app", verb, self.name, *options, check=check)


@pytest.fixture
def app(cluster, request):
    application = Application(cluster, application_name(request.node.name))
    yield application
    for guard in reversed(application.guards):
        guard.stop()
    application.steer("forget", check=False)


def test_every_machine_forwards_to_the_one_instance(cluster, app):
    guards = app.start()
    answers = [guard.get("/count") for guard in guards * 2]
    assert {(answer["node"], answer["pid"]) for answer in answers} == {("n1", answers[0]["pid"])}
    assert [guard.started_epochs() for guard in guards] == [[answers[0]["epoch"]], [], []]
    check_counts(cluster.node("n3"), app.name, answers)
    for command in (["app", "list"], ["status"], ["top"]):
        rows = [line.split() for line in app.command(*command).stdout.splitlines()]
        assert [app.name, "running", "n1", "n2,n3", app.name, "-"] in rows, command
    (listed,) = json.loads(app.command("app", "list", "--json").stdout)
    assert set(listed.pop("machines", {})) <= {"n1", "n2", "n3"}
    assert listed.pop("proven_on", ["n1"]) == ["n1"]
    assert listed == status_of(cluster.nodes[0], app.name)


def test_a_guard_needs_only_a_name_a_directory_and_a_command(cluster, app):
    guard = app.guard(cluster.node("n2"), ports=(None, None))
    guard.target = ["--dir", cluster.directory, "--node", "n2"]
    guard.command = [
        "sh",
        "-c",
        'echo "$LITEFS_PY_APP" >"$LITEFS_PY_APP_DATA/name"; exec sleep 600',
    ]
    guard.start()
    app.wait("running", node="n2")
    written = ["cat", cluster.node("n3").mount / app.name / "name"]
    wait_for(lambda: run(*written, check=False).stdout == f"{app.name}\n", LONG, "its file")


def test_bytes_and_a_half_close_pass_through_another_machine(app):
    content = os.urandom(3 << 20)
    for guard in app.start(count=2):
        with socket.create_connection(("127.0.0.1", guard.port), LONG * TIMEOUT_FACTOR) as client:
            client.sendall(b"GET /echo HTTP/1.1\r\n\r\n" + content)
            client.shutdown(socket.SHUT_WR)
            assert client.makefile("rb").read() == content


def begin(guard, path):
    client = socket.create_connection(("127.0.0.1", guard.port), LONG * TIMEOUT_FACTOR)
    client.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    return client


def wait_for_line(guard, text, count=1):
    wait_for(lambda: guard.log().count(text) >= count, LONG, f"{text!r} in the log of {guard}")


def test_an_early_answer_reaches_a_client_that_is_still_sending(app):
    for guard in app.start(count=2) * 10:
        with begin(guard, "/refuse") as client:
            with pytest.raises(ConnectionError):
                while True:
                    client.sendall(bytes(1 << 16))
            assert client.recv(12) == b"HTTP/1.1 413"


def test_a_reset_arrives_as_a_reset_in_both_directions(app):
    guards = app.start(count=2)
    for count, guard in enumerate(guards, 1):
        with begin(guard, "/reset") as client:
            assert client.recv(4) == b"half"
            with pytest.raises(ConnectionResetError):
                client.recv(1)
        with begin(guard, "/upload") as client:
            assert client.recv(1) == b"!"
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_for_line(guards[0], "upload reset", count)


def test_a_download_that_was_sent_whole_survives_a_move(app):
    """When the application moves, a forwarded connection still delivers the bytes that are on their way."""
    first, second = app.start(count=2)
    with begin(second, "/download") as client:
        wait_for_line(first, "download sent")
        for _ in range(3):
            app.steer("move")
        assert len(client.makefile("rb").read()) == 24 << 20


def test_each_of_several_ports_leads_to_its_own_target(cluster, app):
    ports = [(free_port(), free_port()) for _ in range(2)]
    for node, (listen, to) in zip(cluster.nodes, ports, strict=False):
        guard = app.guard(node, "--listen", f":{listen}", "--to", f":{to}")
        guard.command += ["--second-port", to]
        assert guard.start().get()["port"] == app.guards[0].to
        assert get("127.0.0.1", listen)["port"] == ports[0][1]


def test_more_clients_than_descriptors_wait_and_harm_nobody(cluster, app, tmp_path):
    checks = tmp_path / "checks"
    health = ["--health-command", f"echo >>{checks}", "--health-interval", "20ms"]
    guard = app.guard(cluster.nodes[0], *health, inside=["prlimit", "--nofile=128"])
    pid = guard.start().get()["pid"]
    with ExitStack() as stack:
        clients = [stack.enter_context(begin(guard, "/")) for _ in range(100)]
        before = checks.stat().st_size
        wait_for(lambda: checks.stat().st_size > before + 10, LONG, "further checks")
        for client in clients:
            assert client.recv(4096).startswith(b"HTTP/1.1 200")
            client.close()
    assert guard.get()["pid"] == pid and "Too many open files" not in guard.log()


def test_the_proxy_protocol_names_the_client(cluster, app):
    for node in cluster.nodes[:2]:
        guard = app.guard(node, "--proxy-protocol")
        guard.command.append("--proxy-protocol")
        guard.options += ["--health", f"http://127.0.0.1:{guard.to}/health"]
        header = guard.start().get()["header"].split()
        assert header[:4] + header[5:] == [
            "PROXY",
            "TCP4",
            "127.0.0.1",
            "127.0.0.1",
            str(guard.port),
        ]


def test_other_nodes_read_the_directory_and_cannot_write_it(cluster, app):
    """Only the node that runs an application may change its directory, until the application is stopped."""
    other, name = cluster.node("n2"), app.name
    run("mkdir", "-p", other.mount / name / "below")
    other.sql(f"{name}/own.db", "CREATE TABLE t(x)")
    with Program(other.mount) as program, other.client(f"{name}/own.db", 0.1) as early:
        program(f"early = open('{name}/early', 'wb', 0)")
        early.run("SELECT * FROM t")
        (guard,) = app.start(count=1)
        guard.get("/count")
        other.barrier()
        assert other.sql(f"{name}/counts.db", "SELECT n FROM counts") == [[1]]
        assert program(f"len(read('{name}/counts.log').split())") == 1
        for change in [
            "write('{}/new', 'x')", "write('{}/counts.log', 'x', 'a')", "os.truncate('{}/counts.log', 0)",
            "os.mkdir('{}/below/new')", "os.rmdir('{}/below')", "os.symlink('x', '{}/link')",
            "os.remove('{}/counts.log')", "os.remove('{}/counts.db')", "os.chmod('{}/lock', 0o600)",
            "os.chmod('{}/counts.db', 0o600)", "os.rename('{}/lock', 'out')", "os.rename('{}', 'moved')",
            "write('in', 'x'); os.rename('in', '{}/in')", "early.write(b'x')",
        ]:  # fmt: skip
            assert program.errno(change.format(name)) == "EROFS", change
        with pytest.raises(SqlError, match="readonly"):
            other.sql(f"{name}/counts.db", "DELETE FROM counts")
        with pytest.raises(SqlError, match="locked"):
            early.run("INSERT INTO t VALUES (1)")
        other.wait_for_log(f"belongs to the application {name}")
        program(f"write('{name}-beside', 'x')")
        app.steer("stop")
        other.barrier()
        program(f"write('{name}/new', 'x')")


def test_a_crashed_instance_restarts_in_place_without_its_old_children(cluster, app):
    guard = app.guard(cluster.nodes[0])
    guard.command.append("--child")
    before = guard.start().get("/count")
    with open(f"/proc/{before['pid']}/stat") as stat:
        os.kill(int(stat.read().rpartition(")")[2].split()[1]), signal.SIGKILL)
    wait_for(lambda: len(guard.started_epochs()) == 2, LONG, "a second start")
    assert not is_alive(before["pid"])
    after = guard.get("/count")
    assert (after["epoch"], after["count"]) == (before["epoch"], 2)
    assert guard.stop() == 0 and "has not stopped in time" not in guard.log()


def test_a_move_refuses_no_connection(cluster, app):
    guards, done = app.start(), threading.Event()

    def ask(guard):
        nodes = set()
        while not done.wait(0.02):
            # A request that the old instance has accepted may be cut off by its end, and is never sent twice.
            try:
                nodes.add(guard.get()["node"])
            except ConnectionResetError:
                pass
        return nodes | {guard.get()["node"]}

    with ThreadPoolExecutor() as pool, Subscriber(cluster.nodes) as subscriber:
        clients = [pool.submit(ask, guard) for guard in guards]
        try:
            answers = [guards[0].get("/count")]
            for to in ("n3", "n2"):
                assert app.steer("move", "--to", to).stdout == f"{app.name} is running on {to}\n"
                answers.append(guards[0].get("/count"))
        finally:
            done.set()
        assert all("n2" in client.result() for client in clients)
        wait_for(lambda: len(subscriber.of("application")) >= 8, LONG, "the events of two moves")
    assert [answer["node"] for answer in answers] == ["n1", "n3", "n2"]
    check_counts(cluster.nodes[0], app.name, answers)
    events = [(event["state"], event["node"]) for event in subscriber.of("application")[:4]]
    assert events == [("stopping", "n1"), ("waiting", None), ("starting", "n3"), ("running", "n3")]


def test_a_connection_waits_for_a_stopped_application(cluster, app):
    first, second = app.start(count=2)
    pid = first.get()["pid"]
    assert app.steer("stop").stdout == f"{app.name} is stopped\n"
    assert not is_alive(pid)
    assert "start it first" in app.steer("move", check=False).stderr
    with socket.create_connection(("127.0.0.1", second.port), LONG * TIMEOUT_FACTOR) as client:
        client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert app.steer("start").stdout == f"{app.name} is running on n1\n"
        assert client.recv(12) == b"HTTP/1.1 200"
    assert "guards are still running" in app.steer("forget", check=False).stderr
    assert (second.stop(), first.stop()) == (0, 0)
    first.node.barrier()
    assert "no guard is running" in app.command("app", "list").stdout
    app.steer("forget")
    assert "there is no application" in app.steer("stop", check=False).stderr
    run("test", "-s", first.data / "counts.db")


def test_a_stopped_guard_hands_over_and_kills_an_instance_that_ignores_it(cluster, app):
    stubborn = app.guard(cluster.nodes[0], "--stop-timeout", "200ms")
    stubborn.command = ["sh", "-c", 'trap "" TERM; exec "$@"', "sh", *stubborn.command]
    pid = stubborn.start().get()["pid"]
    other = app.guard(cluster.nodes[1]).start()
    assert stubborn.stop() == 0 and not is_alive(pid)
    assert "has not stopped in time" in stubborn.log()
    assert other.get()["node"] == "n2"


def test_a_failing_health_check_moves_the_application(cluster, app):
    """The instance whose health check fails gets SIGTERM, and the application starts on another machine."""
    first, second = (app.guard(node) for node in cluster.nodes[:2])
    for guard in (first, second):
        guard.options += ["--health", f"http://127.0.0.1:{guard.to}/health"]
        guard.options += ["--health-interval", "100ms"]
        guard.command.append("--signals")
        guard.start().get()
    pid = second.get("/sicken")["pid"]
    status = app.wait("running", node="n2")
    assert (
        status["failure"].startswith("on n1, its health check fails") and "503" in status["failure"]
    )
    assert not is_alive(pid) and "got SIGTERM" in first.log()


def test_a_check_by_https_logs_in_and_forgives_short_lapses(cluster, app, tmp_path):
    codes, logins, pem = [200, 503, 503, 200, 503, 503, 429, 429, 429], [], tmp_path / "pem"

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            logins.append(self.headers["Authorization"])
            self.send_response_only(codes.pop(0) if codes else 200)
            self.end_headers()

    key = ["-newkey", "ed25519", "-nodes", "-keyout", tmp_path / "key"]
    run("openssl", "req", "-x509", *key, "-subj", "/CN=app.example", "-out", pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem, tmp_path / "key")
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server, ExitStack() as stack:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        url = f"https://ada:sesame%21@127.0.0.1:{server.server_port}/?token=sesame"
        (guard,) = app.start("--health", url, "--health-interval", "20ms", count=1)
        wait_for(lambda: len(logins) > 10, LONG, "the checks")
        assert status_of(guard.node, app.name)["grants"] == 1
        codes += [500] * 3
        failure = wait_for(lambda: status_of(guard.node, app.name).get("failure"), LONG)
        guard.stop()
    assert set(logins) == {"Basic " + base64.b64encode(b"ada:sesame!").decode()}
    assert "500" in failure and "sesame" not in failure + guard.log()


def test_a_health_command_that_hangs_fails_and_is_killed(app, tmp_path):
    hangs, pids = tmp_path / "hangs", tmp_path / "pids"
    command = f"if [ -e {hangs} ]; then sleep 600 & echo $! >>{pids}; wait; fi"
    limits = ["--health-interval", "20ms", "--health-timeout", "1s", "--health-failures", "999"]
    (guard,) = app.start("--health-command", command, *limits, count=1)
    pids.touch()
    hangs.touch()
    pid = wait_for(lambda: pids.read_text().split(), LONG, "a check that hangs")[0]
    wait_for(lambda: not os.path.exists(f"/proc/{pid}"), LONG, "its end")
    wait_for_line(guard, "no answer within 1s")


def test_reload_signals_reach_the_application(cluster, app):
    holder, standby = (app.guard(node) for node in cluster.nodes[:2])
    holder.command.append("--signals")
    pid = holder.start().get()["pid"]
    standby.start()
    for how in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
        for guard in (standby, holder):
            guard.process.send_signal(how)
        wait_for_line(holder, f"got {how.name}")
    assert standby.get()["pid"] == pid


def test_starts_that_fail_everywhere_raise_an_alert_and_go_on(cluster, app, tmp_path):
    """An application that fails to start on all machines is reported as failed, and starts by itself once the cause is
    gone."""
    repaired = tmp_path / "repaired"
    for node in cluster.nodes[:2]:
        guard = app.guard(node)
        guard.command = ["sh", "-c", 'test -e "$0" || exit 3; exec "$@"', repaired, *guard.command]
        guard.start()
    wait_for_line(guard, "the application has failed here", 2)
    for node in cluster.nodes:
        node.barrier()
    status = app.wait("failed", 60)
    assert (
        status["grants"] >= 4 and "exits before it is ready (exit status: 3)" in status["failure"]
    )
    assert (
        f'litefs_py_application_failed{{application="{app.name}"}} 1'
        in cluster.nodes[2].ask("/metrics")[1]
    )
    assert f"litefs-py app start {app.name}" in app.command("status").stdout
    repaired.touch()
    app.wait("running")
    app.steer("start")
    assert app.wait("running")["failure"] is None


def test_a_drained_machine_has_neither_applications_nor_the_leadership(cluster, app):
    (first,) = app.start(count=1)
    if cluster.leader() is not first.node:
        app.command("switchover", "--to", "n1")
    assert "no other machine can take it" in app.command("app", "drain", "n1", check=False).stderr
    second = app.guard(cluster.nodes[1]).start()
    app.wait("running", standbys=["n2"])
    try:
        assert "n1 is drained" in app.command("app", "drain", "n1").stdout
        assert first.get()["node"] == second.get()["node"] == "n2"
        assert cluster.leader() is not first.node
        assert "is drained" in app.steer("move", "--to", "n1", check=False).stderr
    finally:
        app.command("app", "undrain", "n1")
    app.steer("move")
    assert second.get()["node"] == "n1"


def test_a_drained_machine_is_the_last_resort(cluster, app):
    """A drained machine gets the application when no other can take it, and gives it back as soon as one can."""
    lease = ["--lease", "10s"]
    first, second = app.start(*lease, count=2)
    try:
        app.command("app", "drain", "n1")
        second.kill()
        app.wait("running", node="n1")
        assert first.get()["node"] == "n1"
        app.guard(cluster.nodes[2], *lease).start()
        app.wait("running", node="n3")
    finally:
        app.command("app", "undrain", "n1")


def test_application_and_leader_return_to_the_preferred_machine(cluster, app):
    preferred = next(node for node in cluster.followers() if node.name != "n1")
    (first,) = app.start("--prefer", preferred.name, count=1)
    app.guard(preferred, "--prefer", preferred.name).start()
    app.wait("running", node=preferred.name)
    with Program(preferred.mount / app.name) as program:
        program(
            "db = sqlite3.connect('busy.db', isolation_level=None); db.execute('CREATE TABLE t(x)'); None"
        )
        insert = "db.execute('INSERT INTO t VALUES (1)'); __import__('time').sleep(0.05)"
        wait_for(lambda: program(insert) or preferred.is_primary(), 60, "the leadership")
    assert first.get()["node"] == preferred.name


def test_an_older_version_does_not_take_over(cluster, app):
    """A machine with an older version of the application does not run it, until the operator resets the version."""
    (newer,) = app.start("--app-version", "1.10.0", count=1)
    older = app.guard(cluster.nodes[1], "--app-version", "1.9.4").start()
    assert "older version than 1.10.0" in app.steer("move", "--to", "n2", check=False).stderr
    newer.stop()
    app.wait("waiting", guards=["n2"], standbys=[])
    assert "older version" in app.command("app", "list").stdout and not older.started_epochs()
    app.steer("start", "--reset-version")
    assert older.get()["node"] == "n2"


def test_a_restore_in_place_restarts_the_application(cluster, app, tmp_path):
    first, _ = app.start(count=2)
    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
        first.get("/count")
        back_up(cluster.leader())
        position = first.node.position(f"{app.name}/counts.db")
        before = first.get("/count")
        restore = ["restore", f"{app.name}/counts.db", "--in-place", "--node", "n3"]
        done = app.command(*restore, "--position", position)
    assert done.stderr.splitlines() == [
        f"stopping {app.name} for the restore",
        f"{app.name} is running",
    ]
    after = first.get("/count")
    assert after["count"] == before["count"] == 2 and after["epoch"] > before["epoch"]


def test_the_grants_survive_a_crash_of_all_nodes_and_reach_a_wiped_one(make_cluster):
    """The wiped node gets them by a snapshot."""
    cluster = make_cluster(settings={"log_purge_bytes: 64MiB": "log_purge_bytes: 1MiB"})
    app, wiped = Application(cluster, "web"), cluster.node("n3")
    try:
        (guard,) = app.start(count=1)
        answers = [guard.get("/count")]
        for node in cluster.nodes:
            cluster.kill(node)
        guard.kill()
        cluster.heal()
        answers.append(guard.start().get("/count"))
        cluster.create("filler.db", "CREATE TABLE t(x)")
        cluster.kill(wiped)
        shutil.rmtree(wiped.data)
        fill = "INSERT INTO t VALUES (randomblob(900000))"
        cluster.outgrow_log(lambda: cluster.leader().sql("filler.db", fill))
        cluster.heal()
        wiped.barrier()
        assert "Read-only" in run("touch", wiped.mount / "web" / "new", check=False).stderr
        check_counts(wiped, "web", answers)
    finally:
        for guard in app.guards:
            guard.stop()


def test_bad_input_is_refused_in_one_line_and_starts_nothing(cluster, app, tmp_path):
    (running,) = app.start(count=1)
    node, marker = cluster.nodes[1], tmp_path / "started"

    def refusal(*options, name="other", on=node, **changes):
        guard = app.guard(on, *options, name=name, command=["touch", marker])
        vars(guard).update(changes)
        return guard.refusal()

    assert f"belongs to {app.name}" in refusal(data=node.mount / app.name / "below")
    for outside in (tmp_path, node.mount, node.mount / "new" / ".." / ".."):
        assert "below the mount" in refusal(data=outside)
    assert "not a directory" in refusal(data=node.mount / app.name / "counts.db")
    assert "choose another" in refusal(data=node.mount / "lost+found")
    assert "Address already in use" in refusal(port=running.port)
    assert "something already listens" in refusal(to=running.to)
    assert "the same port" in refusal(port=(port := free_port()), to=port)
    assert "cannot find the command" in refusal(command=["no-such-program"])
    assert "cannot find the command" in refusal(command=[COUNTER[-1]])
    assert "one --to for each" in refusal("--listen", f":{free_port()}")
    assert "sesame" not in refusal("--health", "ftp://ada:sesame@127.0.0.1/")
    assert "a line break" in refusal("--local", tmp_path / "a\nUser=nobody")
    assert "a name has up to" in refusal(name="a b")
    assert "there is no member" in refusal("--prefer", "n9")
    assert "no interface" in refusal("--address", "10.77.0.50/24")
    assert "different --keep-running" in refusal("--keep-running", name=app.name)
    assert "different --data" in refusal(name=app.name, data=node.mount / "elsewhere")
    assert "another guard" in refusal(name=app.name, on=running.node)
    assert not marker.exists() and not status_of(node, "other")
    assert running.started_epochs() == [running.get()["epoch"]]


@pytest.mark.slow
def test_a_grant_expires_although_heartbeats_are_more_than_a_second_apart(make_cluster):
    slow = {
        "heartbeat: 50ms": "heartbeat: 1300ms",
        "election_timeout_min: 150ms": "election_timeout_min: 3s",
        "election_timeout_max: 300ms": "election_timeout_max: 4s",
    }
    cluster = make_cluster(slow)
    first, second = (Guard(node, "slow", "--lease", "8s") for node in cluster.nodes[:2])
    try:
        first.start()
        wait_for_state(first.node, "slow", "running")
        second.start()
        first.kill(with_watchdog=True)
        wait_for_state(second.node, "slow", "running", 30, node=second.node.name)
    finally:
        first.stop()
        second.stop()
