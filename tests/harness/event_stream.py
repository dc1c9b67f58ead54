"""Receives a cluster's events from a stream or a webhook, and detects missing or reordered ones."""

import http.client
import itertools
import json
import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlencode

from harness.api import UnixConnection
from harness.processes import TIMEOUT_FACTOR, wait_for, wait_until


class Follower:
    """Consumes events, and tracks the resulting position of each database."""

    def __init__(self):
        self.events, self.wrong = [], []
        self.last_id, self.last_database, self.term = -1, "", -1
        # By database: (incarnation, position).
        self.positions = {}

    def is_new(self, event):
        """The events of a bundle share an id, and are in the order of their databases."""
        return (event["id"], event.get("database", "")) > (self.last_id, self.last_database)

    def take(self, event):
        if event["id"] is not None:
            self.expect(self.is_new(event), event, f"comes after {self.last_id}")
            self.last_id, self.last_database = event["id"], event.get("database", "")
        if event["type"] == "state":
            self.expect(not event["missed"], event, "stands in for others")
            listed = event["databases"]
            self.positions = {at["database"]: (at["incarnation"], at["position"]) for at in listed}
        elif event["type"] == "position":
            # The first entry of a database gives it its incarnation.
            new = (event["id"], "0" * 16)
            incarnation, before = self.positions.get(event["database"], new)
            is_next = int(event["position"][:16], 16) == int(before[:16], 16) + 1
            self.expect(is_next and incarnation == event["incarnation"], event, f"follows {before}")
            self.positions[event["database"]] = (event["incarnation"], event["position"])
        elif event["type"] == "deleted":
            self.expect(self.positions.pop(event["database"], None), event, "was not there")
        elif event["type"] == "leader":
            self.expect(event["term"] > self.term, event, f"comes after term {self.term}")
            self.term = event["term"]
        self.events.append(event)

    def expect(self, condition, event, what):
        if not condition:
            self.wrong.append(f"{event} {what}")

    def of(self, kind):
        return [event for event in list(self.events) if event["type"] == kind]

    def problems(self, positions, seconds=30):
        """Waits until the databases are at these positions, and returns the problems found since the last call."""

        def reached():
            now = dict(self.positions)
            return {name: now.get(name, (0, None))[1] for name in positions}

        if not wait_until(lambda: reached() == positions, seconds * TIMEOUT_FACTOR):
            self.wrong.append(f"the events end at {reached()}, not at {positions}")
        wrong, self.wrong = self.wrong, []
        return wrong


class Subscriber(Follower):
    """Reads `/events` in a thread. When a stream ends, it continues at the next of its nodes."""

    def __init__(self, nodes, seconds_per_node=float("inf"), **query):
        """Returns when it has its first event."""
        super().__init__()
        self.nodes, self.query, self.seconds_per_node = nodes, query, seconds_per_node
        self.headers, self.is_over = {}, False
        threading.Thread(target=self.follow, daemon=True).start()
        wait_for(lambda: self.events, 30, "the first event")

    def follow(self):
        for node in itertools.cycle(self.nodes):
            connection = UnixConnection(node.socket, 5)
            with suppress(OSError, http.client.HTTPException), closing(connection):
                connection.request(
                    "GET", f"/events?{urlencode(self.query, True)}", None, self.headers
                )
                self.read(connection.getresponse())
            if self.is_over:
                return
            time.sleep(0.05)

    def read(self, response):
        end, fields, unconfirmed = time.monotonic() + self.seconds_per_node, {}, []
        while (line := response.readline()) and not self.is_over and time.monotonic() < end:
            if line != b"\n":
                name, _, value = line.partition(b": ")
                fields[name] = value.strip()
                continue
            if b"id" in fields:
                self.headers = {"Last-Event-ID": fields[b"id"]}
            if b"data" in fields:
                unconfirmed.append(json.loads(fields[b"data"]))
            # Only the last event of a bundle has the line with the id, and the next stream repeats the others.
            while unconfirmed and (b"id" in fields or unconfirmed[0]["id"] is None):
                self.take(unconfirmed.pop(0))
            fields = {}

    def close(self):
        self.is_over = True

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class Receiver(Follower):
    """A webhook receiver for these nodes. `answer()` may block, and returns the status code. Only 200 accepts the
    events."""

    numbers = itertools.count()

    def __init__(self, nodes, answer=lambda: 200, **settings):
        super().__init__()
        self.nodes, self.answer, self.lock = nodes, answer, threading.Lock()
        # (time, headers, body) of each request.
        self.requests = []
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.receiver = self
        self.url = f"http://127.0.0.1:{self.server.server_port}/hook/{next(self.numbers)}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.configure([{"url": self.url, **settings}])

    def configure(self, webhooks):
        for node in self.nodes:
            if not node.killed and not node.paused:
                code, answer = node.by_socket("/config", "PATCH", {"webhooks": webhooks})
                assert code == 200, answer

    def receive(self, headers, body):
        self.requests.append((time.monotonic(), headers, body))
        code = self.answer()
        with self.lock:
            for event in json.loads(body)["events"] if code == 200 else ():
                if event["id"] is None or self.is_new(event):
                    self.take(event)
                else:
                    self.expect(event in self.events, event, "comes late, and for the first time")
        return code

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.configure(None)
        self.server.shutdown()
        self.server.server_close()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        code = self.server.receiver.receive(self.headers, body)
        with suppress(ConnectionError):
            self.send_response(code)
            self.send_header("content-length", "0")
            self.end_headers()

    def log_message(self, *_):
        pass
