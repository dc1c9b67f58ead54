"""All interfaces show one list of problems, their time adds up, and ordinary work is calm."""

import json
import signal
import threading
import time
from contextlib import contextmanager

import pytest
from test_diverged import diverged, listed, overwrite_last_row, set_aside

from harness import LONG, Machine, run, taken_down, wait_for
from harness.backups import Target, backing_up
from harness.event_stream import Receiver
from harness.exit_codes import TRY_AGAIN, UNAVAILABLE
from harness.guards import LONG_LEASE, Guard, wait_for_state
from harness.notifications import Inbox, set_everywhere
from harness.processes import TIMEOUT_FACTOR


def safety(node):
    return node.by_socket("/cluster")[1]["safety"]


def history(node):
    return node.by_socket("/incidents")[1]


def wait_until_calm(node):
    def is_calm():
        return safety(node)["level"] == "safe" and all(one["until_ms"] for one in history(node))

    wait_for(is_calm, 3 * LONG, "a safe cluster without open incidents")


@contextmanager
def watching(node):
    """Yields a list that gets each problem that the node reports meanwhile."""
    seen, is_over = [], threading.Event()

    def watch():
        while not is_over.wait(0.02):
            seen.extend(safety(node)["problems"])

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield seen
    finally:
        is_over.set()
        thread.join()


@pytest.fixture
def safe(cluster, tmp_path):
    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
        wait_until_calm(cluster.leader())
        yield cluster


def test_an_empty_cluster_is_safe_and_a_move_is_calm(safe):
    first, second, node = safe.nodes
    guards = [Guard(one, "shop", *LONG_LEASE) for one in (first, second)]
    try:
        for guard in guards:
            guard.start()
            wait_for_state(node, "shop", "running", node=first.name)
        wait_until_calm(node)
        before = history(node)
        with watching(node) as seen:
            safe.command("app", "move", "shop", "--to", second.name, "--config", node.config)
            wait_until_calm(node)
        down = [one for one in seen if one["kind"] == "application_down"]
        assert {(one["level"], one["is_planned"]) for one in down} == {("at_risk", True)}
        new = [
            one["kind"] for one in history(node) if one not in before and one["subject"] == "shop"
        ]
        assert new == ["application_moved"]
    finally:
        for guard in guards:
            guard.stop()
        node.by_socket("/applications/shop", "DELETE")


def test_a_restart_is_planned_unless_something_has_failed(safe):
    node, stopped = safe.leader(), safe.followers()[0]

    def losses():
        return [one for one in safety(node)["problems"] if one["kind"] == "member_lost"]

    for how, is_planned in ((signal.SIGUSR1, False), (signal.SIGTERM, True)):
        safe.kill(stopped, how)
        (lost,) = wait_for(losses, LONG, "the loss")
        assert (lost["is_planned"], "member remove" in lost["next_step"]) == (
            is_planned,
            not is_planned,
        )
        wait_for(lambda: "member_lost" in str(history(node)), LONG, "the first loss")
        safe.heal()
        wait_until_calm(node)
    assert [one["subject"] for one in history(node) if one["kind"] == "member_stopped"] == [
        stopped.name
    ]


def test_every_interface_shows_a_problem(safe):
    node, broken = safe.leader(), safe.followers()[0]
    key = broken.directory / "tls/node.key"

    def cli(*words):
        return safe.command(*words, "--config", node.config, check=False)

    with Inbox(node) as inbox, inbox.incident("setup_broken", broken.name) as message:
        hidden = key.rename(key.with_name("hidden"))
        try:
            text = message()["about"]["text"]
            assert str(key) in text
            for command in ("status", "doctor", "history"):
                assert text in cli(command).stdout, command
            refused = cli("member", "can-stop", broken.name)
            assert refused.returncode == TRY_AGAIN and text in refused.stderr
            assert text in cli("member", "can-stop", node.name).stderr
            labels = f'kind="setup_broken",subject="{broken.name}",planned="false"'
            assert f"litefs_py_problems{{{labels}}} 1" in node.ask("/metrics")[1]
        finally:
            hidden.rename(key)


def test_short_problems_add_up_and_stop_the_heartbeat(safe):
    """Each loss is shorter than the receiver's delay."""
    node, lost = safe.leader(), safe.followers()[0]
    with Inbox() as inbox:
        set_everywhere(node, "notify", [inbox.receiver | {"after": "15s"}])
        for _ in range(4):
            safe.kill(lost)
            time.sleep(5)
            set_everywhere(node, "heartbeat", f"{inbox.url}/beat")
            returning = time.monotonic()
            safe.heal()
            if inbox.told("member_lost"):
                break
            wait_until_calm(node)
            # On a slow machine, the cluster may have been safe for long enough by now.
            assert inbox.bodies("/beat") == [] or time.monotonic() - returning >= 45
            inbox.requests[:] = [one for one in inbox.requests if one[0] != "/beat"]
        wait_for(lambda: inbox.told("member_lost", lost.name), LONG, "the message")
        for key in ("notify", "heartbeat"):
            set_everywhere(node, key, None)


def test_a_webhook_and_a_receiver_that_fail(cluster, db):
    code, leader = 500, cluster.leader()
    with Inbox(leader) as inbox, Inbox() as failing:
        with Receiver([leader], lambda: code) as webhook:
            with inbox.incident("settings_differ", "webhooks") as differing:
                differing()
                webhook.nodes = cluster.nodes
                webhook.configure([{"url": webhook.url}])
            with inbox.incident("webhook_failing") as message:
                cluster.create(db, "CREATE TABLE t(x)")
                assert "500" in message()["text"]
                code = 200
        with inbox.incident("notify_failing") as message:
            failing.code = 500
            set_everywhere(leader, "notify", [inbox.receiver, failing.receiver])
            message()
            failing.code = 200


def test_data_that_was_set_aside(cluster, db):
    with Inbox(cluster.leader()) as inbox, inbox.incident("data_set_aside") as message:
        node = set_aside(cluster, db, overwrite_last_row)
        assert message()["about"]["subject"] == node.name
        diverged(cluster, node, "drop", listed(cluster, node, db)[0]["id"])


def test_an_outage_of_all_machines_is_dated_at_its_beginning(make_cluster):
    cluster = make_cluster()
    node = cluster.nodes[0]
    guard = Guard(node, "shop", "--lease=5s").start()
    try:
        wait_for((node.data / "last-active").exists, LONG, "a steady instance")
        guard.kill(with_watchdog=True)
        for one in cluster.nodes:
            cluster.kill(one)
        killed_ms = time.time() * 1000
        # The outage has to be longer than the lease and the time between two notes.
        time.sleep(12)
        cluster.heal()
        wait_for(lambda: "application_lost" in str(history(node)), LONG, "the end of the grant")
        guard.start()

        def outages():
            return [
                it for it in history(node) if it["kind"] == "application_lost" and it["until_ms"]
            ]

        outage = wait_for(outages, LONG, "the end of the outage")[-1]
        assert outage["since_ms"] <= killed_ms and outage["until_ms"] >= killed_ms + 12_000
    finally:
        guard.stop()


def issue(directory, node, seconds):
    """Gives a node of the cluster "test" a certificate of the operator's own CA."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    tls = node.directory / "tls"
    if not (directory / "ca.crt").exists():
        files = ["-keyout", "ca.key", "-out", "ca.crt"]
        run("openssl", "req", "-x509", *key, "-subj", "/CN=ca", "-days", 999, *files, cwd=directory)
    (directory / "index").write_text("")
    (directory / "ca.cnf").write_text(
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\ndefault_md=sha256\n"
        "policy=names\ncertificate=ca.crt\nprivate_key=ca.key\nx509_extensions=node\n[names]\ncommonName=supplied\n"
        f"[node]\nextendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=DNS:{node.name}.test.litefs.internal\n"
    )
    tls.mkdir(parents=True, exist_ok=True)
    request = ["-subj", f"/CN={node.name}", "-keyout", tls / "node.key", "-out", "request"]
    run("openssl", "req", *key, *request, cwd=directory)
    end = time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() + seconds))
    signing = ["-config", "ca.cnf", "-enddate", end, "-in", "request", "-out", tls / "node.crt"]
    run("openssl", "ca", "-batch", "-notext", *signing, cwd=directory)


def test_a_certificate_is_reported_before_it_expires_and_after(tmp_path):
    node = Machine(tmp_path, "n1")
    with taken_down([node]), Inbox() as inbox:
        issue(tmp_path, node, 20 * 86400)
        tls = {"ca": tmp_path / "ca.crt", "cert": "node.crt", "key": "node.key"}
        settings = {
            "cluster": "test",
            "node": {"id": 1, "name": "n1"},
            "members": [{"id": 1, "name": "n1", "address": node.mesh}],
            "bootstrap": True,
            "data_dir": node.data,
            "mount": {"path": node.mount, "immutable": "off"},
            "mesh": {
                "listen": node.mesh,
                "tls": {k: node.directory / "tls" / v for k, v in tls.items()},
            },
            "api": {"listen": node.api.removeprefix("http://"), "socket": node.socket},
            "notify": [inbox.receiver],
        }
        node.config.write_text(json.dumps(settings, default=str))
        with inbox.incident("certificate_expiring", "n1") as message:
            node.start()
            assert "expires within 480 h" in message()["text"]
            node.stop()
            issue(tmp_path, node, round(5 * TIMEOUT_FACTOR))
            node.start()
            wait_for(lambda: "has expired" in str(safety(node)), LONG, "the expiry")
            assert safety(node)["level"] == "failing"
            assert node.ask_cli("doctor", check=False).returncode == UNAVAILABLE
            node.stop()
            issue(tmp_path, node, 365 * 86400)
            node.start()
