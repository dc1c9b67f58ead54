"""A person is told of a problem and of its end, once, and the history has both. test_notify_kinds.py has each kind."""

import email
import email.policy
import json
import os
import re
import signal
import sys
import time

import pytest

from harness import LONG, PROGRAM, ROOT, Machine, taken_down, wait_for
from harness.backups import TABLE, Target, back_up, backing_up
from harness.event_stream import Subscriber
from harness.exit_codes import TRY_AGAIN, UNAVAILABLE, USAGE
from harness.guards import LONG_LEASE, Guard, wait_for_state
from harness.notifications import Inbox, find_ntfy, ntfy, set_everywhere
from harness.shop import Shop


def incidents(node, kind, subject=None):
    found = node.by_socket("/incidents")[1]
    return [one for one in found if one["kind"] == kind and subject in (None, one["subject"])]


def now_ms():
    return int(time.time() * 1000)


def cli(cluster, *words):
    return cluster.command(*words, "--config", cluster.running()[0].config, check=False)


def doctor(cluster, name):
    checks = json.loads(cli(cluster, "doctor", "--json").stdout)
    return [(check["state"], check["found"]) for check in checks if check["name"] == name]


def test_ntfy_and_a_chat_hear_once_of_a_lost_leader_and_of_its_return(cluster, tmp_path):
    program = find_ntfy() or pytest.skip("no ntfy; tests/scripts/setup.sh ntfy installs it")
    node = cluster.followers()[0]
    assert doctor(cluster, "notify") == [("warning", "nobody would be told of a problem")]
    assert "nobody would be told" in cli(cluster, "notify", "test").stderr
    with ntfy(program, tmp_path) as (topic, messages), Inbox(node) as inbox:
        assert cli(cluster, "config", "set", "notify", topic).returncode == USAGE
        chat = {"slack": f"{inbox.url}/secret-chat", "after": "1s"}
        set_everywhere(node, "notify", [{"ntfy": topic, "after": "1s"}, chat, inbox.receiver])
        wait_for(lambda: cli(cluster, "notify", "test").stdout.count(" sent") == 9, LONG, "tests")
        assert {f"[dev] Test from n{n}" for n in "123"} <= {one["title"] for one in messages()}
        assert [state for state, _ in doctor(cluster, "notify")] == ["fine"]

        lost = cluster.leader()
        with (
            Subscriber(cluster.followers_of(lost), type=["incident"]) as events,
            inbox.incident("member_lost", lost.name) as message,
        ):
            cluster.kill(lost)
            assert f"member remove {lost.name}" in message()["text"]
            # The next leader knows what has been told.
            cluster.command("switchover", "--config", cluster.leader().config)
            cluster.heal()
            wait_for(lambda: "member_lost" in str(events.of("incident")), LONG, "the event")

        def about_loss(texts):
            said = re.findall(
                rf"(Since|This is over).*: {lost.name}: it cannot be", "\n".join(texts)
            )
            assert len(said) == len(set(said)), said
            return said == ["Since", "This is over"]

        wait_for(lambda: about_loss(one["message"] for one in messages()), LONG, "ntfy")
        chatted = lambda: (json.loads(body)["text"] for body in inbox.bodies("/secret-chat"))  # noqa: E731
        wait_for(lambda: about_loss(chatted()), LONG, "the chat")
        first = next(one for one in messages() if f"{lost.name}: it cannot" in one["message"])
        assert re.match(r"\[dev\] (At risk|Failing): ", first["title"]) and first["priority"] > 3

        shown = [
            str(node.ask(path)[1]) for path in ("/config", "/cluster", "/incidents", "/doctor")
        ]
        assert "secret-" not in "".join([*shown, *(one.log() for one in cluster.nodes)])


def test_a_node_without_a_quorum_tells_and_the_history_has_the_true_times(cluster):
    """The surviving node reports the lost quorum, and afterwards all nodes have the outage with its true times."""
    survivor = cluster.leader()
    with Inbox(survivor) as inbox, inbox.incident("no_quorum") as message:
        before_ms = now_ms()
        cluster.kill_all_but(survivor)
        assert (message()["node"], message()["level"]) == (survivor.name, "failing")
        told_ms = now_ms()
        checked = cli(cluster, "status", "--check")
        assert checked.returncode == UNAVAILABLE and "litefs-py recover" in checked.stderr
        assert "quorum" in cli(cluster, "switchover").stderr
        for process in [cluster.restarting(one) for one in cluster.followers_of(survivor)]:
            process.wait(LONG)
        for node in cluster.followers_of(survivor):
            cluster.has_restarted(node)
    outage = inbox.wait_for("no_quorum", is_over=True)["about"]
    assert before_ms <= outage["since_ms"] < told_ms <= outage["until_ms"]
    for change in survivor.by_socket("/history")[1]:
        if told_ms <= change["since_ms"] <= outage["until_ms"] and change["cause"] == "no-quorum":
            assert change["without_leader_ms"] >= told_ms - outage["since_ms"]
            break
    for node in cluster.nodes:
        wait_for(
            lambda node=node: outage in incidents(node, "no_quorum"), LONG, f"{node}'s history"
        )
    assert "reaches no leader with a quorum" in cli(cluster, "history").stdout


def test_the_heartbeat_and_the_checks_follow_the_backup(cluster, db, tmp_path):
    node, target = cluster.leader(), Target.in_directory(tmp_path / "backup")
    cluster.create(db, TABLE)
    with Inbox(node) as inbox, backing_up(cluster.nodes):
        (url_file := tmp_path / "heartbeat").write_text(f"{inbox.url}/beat\n")
        set_everywhere(node, "heartbeat", str(url_file))
        with inbox.incident("no_backup") as message:
            assert "backup.targets" in message()["text"]
            assert (node.ask("/safe")[0], inbox.bodies("/beat")) == (503, [])
            assert cli(cluster, "status", "--check").returncode == TRY_AGAIN
            assert doctor(cluster, "heartbeat")[-1][0] == "warning"
            set_everywhere(node, "backup.targets", [target.settings])
        wait_for(lambda: inbox.bodies("/beat") and node.ask("/safe")[0] == 200, LONG, "a heartbeat")
        called = time.monotonic()
        wait_for(lambda: cli(cluster, "status", "--check").returncode == 0, LONG, "the check")
        assert cli(cluster, "config", "set", "heartbeat", url_file).stderr == ""
        wait_for(lambda: inbox.bodies("/beat")[1:], 60, "the next heartbeat")
        assert time.monotonic() - called < 55, "a monitor expects a call every minute"

        back_up(node)
        cluster.command("restore", db, "--in-place", "--config", node.config)
        for other in cluster.nodes:
            (restore,) = wait_for(lambda one=other: incidents(one, "restore", db), LONG, "its note")
            assert "take that back" in restore["next_step"]
        for key in ("heartbeat", "backup.targets"):
            set_everywhere(node, key, None)


def test_a_failover_is_told_and_a_move_is_not(cluster):
    first, second, node = cluster.nodes
    guards = [Guard(one, "shop", *LONG_LEASE) for one in (first, second)]
    with Inbox(node) as inbox:
        try:
            for guard in guards:
                guard.start()
                wait_for_state(node, "shop", "running", node=first.name)
            cluster.command("app", "move", "shop", "--to", second.name, "--config", node.config)
            os.kill(guards[1].get()["pid"], signal.SIGKILL)
            assert inbox.wait_for("failover", is_over=True)["about"]["subject"] == "shop"
            assert "moved" not in str(inbox.bodies("/json"))
            (moved,) = incidents(node, "application_moved", "shop")
            assert moved["text"] == f"shop moved from {first.name} to {second.name}"
        finally:
            for guard in guards:
                guard.stop()
            node.by_socket("/applications/shop", "DELETE")


def test_a_release_that_fails_is_told_once_and_one_that_passes_is_not(cluster, tmp_path):
    """The broken release keeps the clients waiting for longer than a problem has to last."""
    node, shop = cluster.leader(), Shop(cluster, 0)
    with backing_up(cluster.nodes, Target.in_directory(tmp_path / "backup")):
        shop.add()
        try:
            with Inbox(node) as inbox:
                shop.ask(
                    "update",
                    "--start-timeout",
                    "4s",
                    *shop.version("bad", "unhealthy"),
                    check=False,
                )
                assert "taken back" in inbox.wait_for("release", is_over=True)["title"]
                told = [json.loads(body)["incidents"] for body in inbox.bodies("/json")]
                assert [
                    one["kind"] for some in told for one in some if one["subject"] == shop.name
                ] == ["release"]
            assert [one["level"] for one in incidents(node, "release")] == ["safe", "at_risk"]
        finally:
            shop.ask("remove", "--yes")


def test_a_reboot_is_quiet_and_the_history_survives_it(cluster, tmp_path):
    """A planned stop sends no message. This is the file's last test on its cluster, because the quiet outlasts a
    start."""
    stopped = cluster.leader()
    node = cluster.followers()[0]
    with Inbox(node) as inbox:
        cluster.kill(stopped, signal.SIGTERM)
        wait_for(lambda: "member_lost" in str(node.ask("/cluster")[1]), LONG, "the absence")
        # A later problem is told, so the loss has lasted long enough for a message.
        target = Target.in_directory(tmp_path / "backup")
        with inbox.incident("backup_failing") as message, backing_up(cluster.running(), target):
            back_up(node)
            target.directory.rename(tmp_path / "gone")
            cluster.create("later.db", TABLE)
            message()
            (tmp_path / "gone").rename(target.directory)
        assert inbox.told("member_lost") == []
    ended = [one for one in node.by_socket("/incidents")[1] if one["until_ms"]]
    cluster.stop()
    cluster.start()
    for node in cluster.nodes:

        def has_all(node=node):
            known = [(one["kind"], one["since_ms"]) for one in node.by_socket("/incidents")[1]]
            return all((one["kind"], one["since_ms"]) in known for one in ended)

        wait_for(has_all, LONG, f"the history of {node}")
    stops = lambda: incidents(node, "member_stopped")  # noqa: E731
    wait_for(lambda: len([one for one in stops() if one["until_ms"]]) >= 3, LONG, "the returns")


def test_only_the_file_names_a_command_which_gets_a_mail(tmp_path):
    """Only a node's configuration file can name a command for messages. A receiver that fails is tried again, and the
    others hear of that."""
    mailbox = tmp_path / "mail"
    command = [sys.executable, "-c", f"open({str(mailbox)!r}, 'ab').write(open(0, 'rb').read())"]
    with Inbox() as inbox, taken_down([Machine(tmp_path, "n1", PROGRAM)]) as (node,):
        inbox.code = 500
        receivers = [{"command": command, "after": "0s"}, inbox.receiver]
        node.init(notify=[f"- {json.dumps(one)}" for one in receivers]).start()
        touch = {"notify": [{"command": ["/usr/bin/touch", str(tmp_path / "ran")]}]}
        for path in ("/config", "/config?everywhere=true"):
            code, answer = node.by_socket(path, "PATCH", touch)
            assert code == 422 and "only the configuration file" in answer["error"]

        wait_for(lambda: mailbox.exists() and b"answered 500" in mailbox.read_bytes(), LONG, "mail")
        mail = email.message_from_bytes(mailbox.read_bytes(), policy=email.policy.strict)
        assert mail["subject"].startswith("[test] ") and "there is no backup" in mail.get_content()
        assert "answered 500" in node.ask_cli("doctor", check=False).stdout
        assert node.ask_cli("notify", "test", check=False).returncode == UNAVAILABLE
        inbox.code = 200
        inbox.wait_for("few_voters")
        assert not (tmp_path / "ran").exists()


def test_each_kind_of_problem_has_a_test_and_a_line_in_the_manual():
    schemas = json.loads((ROOT / "docs/reference/openapi.json").read_text())["components"][
        "schemas"
    ]
    kinds = set(schemas["ProblemKind"]["enum"]) - {"other"}
    tests = "".join(path.read_text() for path in (ROOT / "tests").glob("*/test_*.py"))
    assert kinds - set(re.findall(r'inbox\.incident\(\s*"(\w+)"', tests)) == set()
    manual = (ROOT / "docs/operate/monitoring.md").read_text()
    assert {kind for kind in kinds if f"`{kind}`" not in manual} == set()
