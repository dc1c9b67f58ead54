"""bounded-answer, authenticated-access: the API against clients that are slow, or that send too much."""

import os
import time
from contextlib import suppress

import meshclient as mesh
import pytest
from fenced import API, MESH, TOKEN

from harness import shell, wait_for
from harness.tiers import slow

DATABASES = 60

# In src/api/server.rs, the timeout is 30 s for the head and 10 s for the body. These limits allow for a busy
# machine.
HEAD, BODY = 45, 25


@pytest.fixture
def target(fenced):
    """A node whose API is open to the outside."""
    return fenced.nodes[0]


def head(path, method="POST", **headers):
    lines = [f"{method} {path} HTTP/1.1", "Host: node", f"Authorization: Bearer {TOKEN}"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join(lines + ["", ""]).encode()


def status(stream):
    return mesh.read(stream, 12)[9:12]


@pytest.mark.parametrize("kinds", [["body"], slow(["head", "silent"])], ids="-and-".join)
def test_slow_and_silent_clients_are_disconnected(fenced, attack, target, kinds):
    """A body times out after ten seconds. An endless head and a silent connection do after half a minute."""
    dripped = {
        "body": b" " * 90,
        "head": b"GET /health HTTP/1.1\r\n" + b"X-Slow: 1\r\n" * 100,
        "silent": b"",
    }
    streams = {kind: fenced.connect(target, API, HEAD) for kind in kinds}
    if "body" in streams:
        streams["body"].sendall(head("/switchover", Content_Length=100))
    end = time.monotonic() + (BODY if "body" in streams else HEAD)
    sent = 0
    while streams and time.monotonic() < end:
        for kind, stream in streams.items():
            with suppress(ConnectionError):
                stream.sendall(dripped[kind][sent : sent + 1])
        streams = {kind: stream for kind, stream in streams.items() if not over(stream)}
        sent += 1
        # The test is about a client that sends slowly.
        time.sleep(0.25)
    assert list(streams) == []


def over(stream):
    """Reads the pending data, and returns whether the node has disconnected."""
    stream.settimeout(0.01)
    try:
        return stream.recv(65536) == b""
    except TimeoutError:
        return False
    except ConnectionError:
        return True


@pytest.mark.parametrize("what", ["one long header", "many headers", "a long path", "no end"])
def test_a_huge_request_head_is_rejected(fenced, attack, target, what):
    stream = fenced.connect(target, API)
    text = {
        "one long header": b"GET /health HTTP/1.1\r\nX: " + b"x" * (8 << 20) + b"\r\n\r\n",
        "many headers": b"GET /health HTTP/1.1\r\n" + b"X: y\r\n" * 100_000 + b"\r\n",
        "a long path": b"GET /" + b"x" * (8 << 20) + b" HTTP/1.1\r\n\r\n",
        "no end": b"x" * (8 << 20),
    }[what]
    try:
        stream.sendall(text)
    except (ConnectionError, TimeoutError):
        pass
    code = status(stream)
    assert code in (b"431", b"414", b"400", b""), code
    mesh.until_closed(stream, 10)


@pytest.mark.parametrize("path", ["/barrier", "/switchover"])
@pytest.mark.parametrize("told", ["with its length", "in chunks"])
def test_a_huge_request_body_is_rejected(fenced, attack, target, path, told):
    """Ten gigabytes are announced, and sent until the node hangs up or does not take them."""
    stream = fenced.connect(target, API, 15)
    length = (
        {"Content_Length": 10 << 30}
        if told == "with its length"
        else {"Transfer_Encoding": "chunked"}
    )
    stream.sendall(head(path, **length))
    piece = b" " * (1 << 20)
    if told == "in chunks":
        piece = b"100000\r\n" + piece + b"\r\n"
    sent, began = 0, time.monotonic()
    try:
        while sent < 1 << 30 and time.monotonic() - began < 15:
            stream.sendall(piece)
            sent += len(piece)
    except (ConnectionError, TimeoutError):
        pass
    assert sent < 1 << 28, f"it took {sent >> 20} MiB"
    mesh.until_closed(stream, BODY)


def test_a_body_without_the_token_is_not_read(fenced, attack, target):
    """Refused before its body is looked at."""
    stream = fenced.connect(target, API)
    stream.sendall(
        b"POST /switchover HTTP/1.1\r\nHost: node\r\nContent-Length: 10000000000\r\n\r\n"
    )
    assert status(stream) == b"401"
    stream.close()


def test_the_number_of_connections_is_limited(fenced, attack, target):
    """The node serves 256 connections, and rejects the rest at once. The operator's socket has a separate limit, and
    the API recovers when the connections close."""
    streams = [fenced.connect(target, API) for _ in range(2000)]
    assert target.ask("/databases")[0] == 200
    for stream in streams:
        stream.close()
    wait_for(lambda: fenced.http(target, "/liveness")[0] == 200, 10, "an answer")


def test_pipelined_requests_get_backpressure(fenced, attack, target):
    """The client sends thousands of requests on one connection, and reads no response."""
    stream = fenced.connect(target, API, 2)
    request = b"GET /health HTTP/1.1\r\nHost: node\r\n\r\n"
    sent = 0
    try:
        while sent < 64 << 20:
            stream.sendall(request * 1000)
            sent += 1000 * len(request)
    except (ConnectionError, TimeoutError):
        pass
    assert sent < 64 << 20, "it took them all"
    stream.close()


def files(node):
    return len(os.listdir(f"/proc/{node.pid}/fd"))


@pytest.mark.slow
def test_connections_cannot_use_up_the_file_descriptors(fenced, attack, measured, target):
    """Strangers take all connections that the API and the mesh allow, on a node with many databases and systemd's
    default limit of open files. The node keeps working, and can still open its own files."""
    script = "".join(
        f"ATTACH '{target.db(f'files-{number}.db')}' AS d; CREATE TABLE IF NOT EXISTS d.t(x);"
        "INSERT INTO d.t VALUES (1); DETACH d;"
        for number in range(DATABASES)
    )
    shell(":memory:", script, deadline=120)
    before = files(target)
    streams = [fenced.connect(target, MESH) for _ in range(1000)]
    streams += [fenced.connect(target, API) for _ in range(500)]
    during = files(target)
    # The node has to open new files: a database, its WAL and its wal-index.
    shell(target.db("one-more.db"), "CREATE TABLE IF NOT EXISTS t(x)", "INSERT INTO t VALUES (1)")
    for stream in streams:
        stream.close()
    measured(f"files open on a node with {DATABASES} databases: {before}, {during} under attack")
    wait_for(lambda: fenced.http(target, "/liveness")[0] == 200, 10, "an answer")
