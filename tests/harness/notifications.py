"""Receivers of the messages that tell a person of problems: one that records requests, and the real ntfy."""

import json
import os
import shutil
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote
from urllib.request import ProxyHandler, build_opener

from harness.processes import LONG, end_process, free_port, run, spawn, wait_for
from harness.programs import PROGRAM, ROOT


def set_everywhere(node, key, value):
    """Retries while there is no leader."""
    command = [PROGRAM, "config", "set", key, json.dumps(value), "--config", node.config]
    wait_for(lambda: run(*command, check=False).returncode == 0, LONG, f"the setting {key}")


class Inbox:
    """A server that records what it gets. With a node, it is the cluster's receiver of JSON during the block."""

    def __init__(self, node=None):
        # `requests` has the path and the body of each one that was answered with 200.
        self.node, self.requests, self.code, self.answer = node, [], 200, ""
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.inbox = self
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        self.receiver = {"json": f"{self.url}/json", "after": "1s"}

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        if self.node:
            set_everywhere(self.node, "notify", [self.receiver])
        return self

    def __exit__(self, failure, *_):
        if self.node and not failure:
            set_everywhere(self.node, "notify", None)
        self.server.shutdown()
        self.server.server_close()

    def bodies(self, path):
        return [body for asked, body in list(self.requests) if asked == path]

    def told(self, kind, subject=None):
        """Each message about such an incident, with the incident under the key `about`."""
        return [
            message | {"about": incident}
            for message in map(json.loads, self.bodies("/json"))
            for incident in message["incidents"]
            if incident["kind"] == kind and subject in (None, incident["subject"])
        ]

    def wait_for(self, kind, subject=None, is_over=False):
        def found():
            told = self.told(kind, subject)
            return [one for one in told if (one["about"]["until_ms"] is not None) == is_over]

        # Some problems last for a minute after their cause.
        return wait_for(found, 4 * LONG, f"a message about {kind}{' being over' * is_over}")[-1]

    @contextmanager
    def incident(self, kind, subject=None):
        """Yields a function that waits for the message of a problem, and returns it. The block causes the problem,
        calls that, and removes the cause. The message of the end has to follow, and none may come twice."""
        yield lambda: self.wait_for(kind, subject)
        begun, ended = self.wait_for(kind, subject), self.wait_for(kind, subject, is_over=True)
        assert begun["about"]["next_step"] and begun["about"]["text"] in begun["text"], begun
        assert f"This is over: {ended['about']['text']}" in ended["text"], ended
        facts = ("subject", "since_ms", "until_ms", "level")
        told = [tuple(one["about"][fact] for fact in facts) for one in self.told(kind, subject)]
        assert len(told) == len(set(told)), told


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        inbox = self.server.inbox
        body, code = self.rfile.read(int(self.headers["content-length"] or 0)), inbox.code
        if code == 200:
            inbox.requests.append((self.path, body.decode()))
        self.send_response(code)
        answer = inbox.answer.encode()
        self.send_header("content-length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_GET = do_POST

    def log_message(self, *_):
        pass


def find_ntfy():
    """Returns the program that `tests/scripts/setup.sh ntfy` has installed, or None."""
    return shutil.which("ntfy", path=f"{ROOT / 'target/tools/bin'}:{os.environ['PATH']}")


@contextmanager
def ntfy(program, directory, password="secret-word"):
    """Runs ntfy, on whose topics anyone may read, and only one user may publish. Yields the URL of a topic with that
    user's password, and a function that returns the topic's messages."""
    address, config = f"127.0.0.1:{free_port()}", directory / "ntfy.yml"
    settings = {
        "listen-http": address,
        "auth-file": str(directory / "users.db"),
        "auth-default-access": "read-only",
        "visitor-request-limit-exempt-hosts": "127.0.0.1",
    }
    config.write_text(json.dumps(settings))
    server = spawn(program, "serve", "--config", config, log=directory / "ntfy.log")

    def messages():
        poll = f"http://{address}/secret-topic/json?poll=1"
        with build_opener(ProxyHandler({})).open(poll, timeout=LONG) as answer:
            return [json.loads(line) for line in answer]

    try:
        wait_for(lambda: "Listening on" in (directory / "ntfy.log").read_text(), LONG, "ntfy")
        add_user = [program, "user", "--config", config, "add", "--role=admin", "me"]
        run(*add_user, env=os.environ | {"NTFY_PASSWORD": password})
        yield f"http://me:{quote(password, safe='')}@{address}/secret-topic", messages
    finally:
        server.terminate()
        end_process(server)
