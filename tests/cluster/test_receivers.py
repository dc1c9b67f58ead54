"""Each kind of receiver gets a message, and `notify test` says "sent" only then.

The stand-ins answer as the places that src/events/messages names describe the services.
"""

import json
import re
from urllib.parse import parse_qs, quote, urlsplit

import pytest

from harness import PROGRAM, Machine, taken_down
from harness.exit_codes import UNAVAILABLE, USAGE
from harness.notifications import Inbox, find_ntfy, ntfy

WEB_PAGE = "<!DOCTYPE html><title>Log in</title>"
# The path of each service's URL, the field with the text, its confirmation, and its refusal with the reason "%s".
SERVICES = {
    "discord": ("/api/webhooks/12/SECRET", "content", '{"id":"1"}', '{"message":"%s","code":0}'),
    "telegram": (
        "/bot12:SECRET/sendMessage?chat_id=-5",
        "text",
        '{"ok":true,"result":{"message_id":1}}',
        '{"ok":false,"error_code":400,"description":"%s"}',
    ),
    "gotify": (
        "/message?token=SECRET",
        "message",
        '{"id":1}',
        '{"error":"Bad Request","errorDescription":"%s"}',
    ),
    "mattermost": ("/hooks/SECRET" + "a" * 20, "text", "ok", '{"id":"web.error","message":"%s"}'),
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node alone, whose cluster is never safe."""
    with taken_down([Machine(tmp_path_factory.mktemp("node"), "n1", PROGRAM)]) as (node,):
        yield node.init().start()


@pytest.fixture(autouse=True)
def without_receivers(node):
    yield
    for key in ("notify", "heartbeat"):
        node.ask_cli("config", "set", key, "null")


def outcome_of_test(node):
    done = node.ask_cli("notify", "test", check=False)
    outcome = re.split(r"  +", done.stdout.splitlines()[-1])[-1]
    assert done.returncode == (0 if outcome == "sent" else UNAVAILABLE), done
    return outcome


@pytest.mark.parametrize("service", SERVICES)
def test_the_url_that_a_service_shows_works_when_it_is_pasted(node, service):
    path, field, confirmation, refusal = SERVICES[service]
    with Inbox() as inbox:
        inbox.answer = confirmation
        shown = node.ask_cli("config", "set", "notify", inbox.url + path).stdout
        assert f'"{service}"' in shown
        assert outcome_of_test(node) == "sent"
        ((asked, body),) = [one for one in inbox.requests if "Test from" in one[1]]
        assert asked.startswith(path) and "n1 can tell you" in json.loads(body)[field]
        if service == "discord":
            assert parse_qs(urlsplit(asked).query) == {"wait": ["true"]}
            assert json.loads(body)["allowed_mentions"] == {"parse": []}

        inbox.answer = WEB_PAGE
        assert outcome_of_test(node).endswith("answered 200 OK with a web page")
        inbox.code, inbox.answer = 400, refusal % f"no channel for {path}"
        refused = outcome_of_test(node)
        assert refused.startswith("it answered 400 Bad Request: no channel for /")
        in_file = node.ask_cli("config", "show").stdout
        assert "SECRET" not in "".join([shown, refused, in_file, node.log()])


def test_a_password_of_ntfy_works_if_it_is_encoded_and_is_refused_otherwise(node, tmp_path):
    program = find_ntfy() or pytest.skip("no ntfy; tests/scripts/setup.sh ntfy installs it")
    password = "12/a#b?c d@e"
    with ntfy(program, tmp_path, password) as (topic, messages):

        def set_password(written):
            # If the user is taken for the host, that is still this machine.
            url = topic.replace(f"me:{quote(password, safe='')}", written)
            return node.ask_cli("config", "set", "notify", json.dumps([{"ntfy": url}]), check=False)

        for raw in ("Kq7#x", "Kq7/x", "Kq7?x", "Kq7 x", "Kq7^x"):
            refused = set_password(f"localhost:{raw}")
            assert refused.returncode and "percent-encode" in refused.stderr
            assert "Kq7" not in refused.stderr
        assert set_password("me:wrong").returncode == 0
        assert outcome_of_test(node) == "it answered 401 Unauthorized: unauthorized"
        assert set_password(f"me:{quote(password, safe='')}").returncode == 0
        assert outcome_of_test(node) == "sent"
        assert "[test] Test from n1" in [one["title"] for one in messages()]


def test_a_url_that_would_be_misread_is_not_called_from_a_file_either(node, tmp_path):
    with Inbox() as inbox:
        (file := tmp_path / "url").write_text(f"{inbox.url}/rest-of-a-password@host/topic")
        node.ask_cli("config", "set", "heartbeat", file)
        assert "would be misread" in outcome_of_test(node) and inbox.requests == []
        pasted = node.ask_cli("config", "set", "notify", file.read_text(), check=False)
        assert pasted.returncode == USAGE and "would be misread" in pasted.stderr


def test_a_heartbeat_that_guards_nothing_says_so(node):
    with Inbox() as inbox:
        warning = node.ask_cli("config", "set", "heartbeat", f"{inbox.url}/uuid").stderr
        assert "the heartbeat is not called yet" in warning and "litefs-py status" in warning
        inbox.answer = "OK"
        assert outcome_of_test(node) == "sent"
        for answer, reason in (
            ("OK (not found)", ": OK (not found)"),
            ('{"ok":false,"msg":"Monitor not found"}', ": Monitor not found"),
            (WEB_PAGE, " with a web page"),
        ):
            inbox.answer = answer
            assert outcome_of_test(node).endswith(f"but answered 200 OK{reason}")
