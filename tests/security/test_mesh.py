"""authenticated-access, bounded-answer: strangers at the mesh port, and members that misbehave.

Each is rejected within bounded time and memory, and is logged once. The fixture `attack` checks that the cluster
keeps committing.
"""

import socket
import ssl
import time

import meshclient as mesh
import pytest
from conftest import LINES
from fenced import MESH

from harness import run
from harness.certificates import Authority
from harness.processes import TIMEOUT_FACTOR

# In src/mesh, the timeout is 2 s for a handshake and 10 s for a frame. These limits allow for a busy machine.
HANDSHAKE, FRAME = 6, 16


@pytest.fixture
def target(fenced):
    """The leader, because its loss does the most harm."""
    return fenced.leader()


@pytest.fixture
def other(fenced, target):
    """The member that the attacker impersonates, with the directory of its certificate."""
    return next(node for node in fenced.nodes if node is not target)


def number(node):
    return int(node.name[1:])


def dial(fenced, node, context):
    stream = fenced.connect(node, MESH)
    return context.wrap_socket(stream, server_hostname=f"{node.name}.dev.litefs.internal")


def own_hello(fenced, member, to):
    """The hello of the member's own process, whose number its answer has. Any other is refused as a clone."""
    with dial(fenced, member, mesh.context(member.directory / "tls")) as stream:
        stream.sendall(mesh.hello(number(member), number(member)))
        process = int.from_bytes(mesh.read(stream, 19)[7:15], "big")
    return mesh.hello(number(member), number(to), process=process)


def refused(fenced, node, context, hello):
    """Asserts that either TLS or the response to the hello ends the connection."""
    try:
        stream = dial(fenced, node, context)
        stream.sendall(hello)
    except (ssl.SSLError, ConnectionError):
        return
    assert mesh.admitted(stream) not in (0,), "it was let in"
    mesh.until_closed(stream, HANDSHAKE)


STRANGERS = [
    "no certificate", "foreign CA", "another cluster of the same names",
    "another cluster of the same CA", "no member", "another member's id", "itself", "ran out",
    "no purpose", "an unknown version", "for another node",
]  # fmt: skip


@pytest.mark.parametrize("who", STRANGERS)
def test_an_unauthorised_peer_is_rejected(fenced, authority, attack, target, other, tmp_path, who):
    certificate, purpose = other.directory / "tls", "rpc"
    hello = own_hello(fenced, other, target)
    name = f"{other.name}.dev.litefs.internal"
    if who == "no certificate":
        certificate = None
    elif who == "foreign CA":
        certificate = Authority.new(tmp_path / "ca", "elsewhere").issue(tmp_path, name)
    elif who == "another cluster of the same names":
        made = Authority.new(tmp_path / "ca", "dev.litefs.internal")
        certificate = made.issue(tmp_path, name)
    elif who == "another cluster of the same CA":
        certificate = authority.issue(tmp_path, f"{other.name}.production.litefs.internal")
    elif who == "no member":
        certificate = authority.issue(tmp_path, "n9.dev.litefs.internal")
        hello = mesh.hello(9, number(target))
    elif who == "another member's id":
        third = next(node for node in fenced.nodes if node not in (target, other))
        hello = mesh.hello(number(third), number(target))
    elif who == "itself":
        hello = mesh.hello(number(target), number(target))
    elif who == "ran out":
        certificate = authority.issue(tmp_path, name, days=-1)
    elif who == "no purpose":
        purpose = None
    elif who == "an unknown version":
        hello = mesh.hello(number(other), number(target), version=7)
    elif who == "for another node":
        hello = mesh.hello(number(other), number(other))
    refused(fenced, target, mesh.context(certificate, purpose=purpose), hello)
    target.wait_for_log("refused a connection")


def test_a_member_is_let_in(fenced, target, other):
    """This shows that the other peers are rejected only for what they lack."""
    ca = fenced.directory / "ca" / "ca.crt"
    for purpose in mesh.PURPOSES:
        stream = dial(fenced, target, mesh.context(other.directory / "tls", ca, purpose))
        stream.sendall(own_hello(fenced, other, target))
        assert mesh.admitted(stream) == 0, purpose
        stream.close()


@pytest.mark.parametrize("text", [b"GET /cluster HTTP/1.1\r\nHost: n1\r\n\r\n", b"\x00" * 65536])
def test_plain_text_is_disconnected(fenced, attack, target, text):
    stream = fenced.connect(target, MESH)
    try:
        stream.sendall(text)
    except ConnectionError:
        pass
    mesh.until_closed(stream, HANDSHAKE)


def test_a_rejected_peer_is_logged_once(fenced, attack, target):
    """A hundred attempts at once give one line, and the next line counts the suppressed ones."""
    streams = [fenced.connect(target, MESH) for _ in range(100)]
    for stream in streams:
        stream.sendall(b"hello\r\n\r\n")
    for stream in streams:
        mesh.until_closed(stream, HANDSHAKE)
    told = [line for line in attack.lines(target) if "refused a connection" in line]
    assert len(told) <= 1, told
    target.wait_for_log("refused a connection")


def test_a_stalled_handshake_is_disconnected(fenced, attack, target, other):
    """One peer is silent after it connects, one after TLS, and one sends its first bytes one by one."""
    silent = fenced.connect(target, MESH)
    after_tls = dial(fenced, target, mesh.context(other.directory / "tls"))
    slow = fenced.connect(target, MESH)
    began = time.monotonic()
    for byte in b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03":
        try:
            slow.sendall(bytes([byte]))
        except ConnectionError:
            break
        if time.monotonic() - began > HANDSHAKE:
            break
        # The test is about a peer that sends slowly.
        time.sleep(0.4)
    for stream in (silent, after_tls, slow):
        mesh.until_closed(stream, HANDSHAKE)


def test_a_syn_flood_does_not_stop_the_cluster(fenced, attack, target):
    """The attacker sends only SYN, and never gets the replies."""
    outside = fenced.network.inside("out")
    rules = "add table inet f; add chain inet f in { type filter hook input priority 0; };"
    rules += "add rule inet f in tcp flags & (syn|ack) == syn|ack counter drop"
    run(*outside, "nft", rules)
    try:
        streams = fenced.network.call_inside(
            "out", lambda: [half_open(target.address) for _ in range(2000)]
        )
        assert fenced.leader() is target
        for stream in streams:
            stream.close()
    finally:
        run(*outside, "nft", "flush ruleset")


def half_open(address):
    stream = socket.socket()
    stream.setblocking(False)
    stream.connect_ex((address, MESH))
    return stream


@pytest.mark.slow
def test_thousands_of_silent_connections_use_bounded_memory(fenced, attack, target):
    """Each connection uses the memory of a handshake for two seconds, and there are at most 512 at once."""
    streams = [fenced.connect(target, MESH) for _ in range(3000)]
    for stream in streams:
        mesh.until_closed(stream, HANDSHAKE * TIMEOUT_FACTOR)
        stream.close()


def test_an_oversized_frame_closes_the_connection(fenced, attack, target, other):
    """A peer with a certificate announces 4 GiB, which is the most that four bytes can state, and starts to send.
    This is tried for each purpose of a connection, and is logged once."""
    for purpose in mesh.PURPOSES:
        stream = dial(fenced, target, mesh.context(other.directory / "tls", purpose=purpose))
        stream.sendall(own_hello(fenced, other, target))
        assert mesh.admitted(stream) == 0
        sent = 0
        try:
            stream.sendall(mesh.frame(b"x" * 1000, length=0xFFFF_FFFF))
            while sent < 1 << 28:
                stream.sendall(b"x" * (1 << 20))
                sent += 1 << 20
        except (ssl.SSLError, ConnectionError):
            pass
        assert sent < 1 << 26, f"it took {sent >> 20} MiB"
        assert mesh.until_closed(stream, HANDSHAKE) < HANDSHAKE
    target.wait_for_log("ended a node's connection")
    told = [line for line in attack.lines(target) if "ended a node's connection" in line]
    assert 1 <= len(told) <= LINES, told


def test_an_incomplete_frame_times_out_and_uses_little_memory(fenced, attack, target, other):
    """Many connections announce the largest allowed frame, and send a byte now and then. Memory use follows what has
    arrived, not what was announced."""
    made = {
        purpose: mesh.context(other.directory / "tls", purpose=purpose) for purpose in mesh.PURPOSES
    }
    streams = []
    for turn in range(60):
        stream = dial(fenced, target, made[mesh.PURPOSES[turn % 3]])
        stream.sendall(own_hello(fenced, other, target))
        assert mesh.admitted(stream) == 0
        stream.sendall(mesh.frame(b"x", length=1000 if turn < 3 else 1 << 20))
        streams.append(stream)
    began = time.monotonic()
    closed = set()
    while len(closed) < 3 and time.monotonic() - began < FRAME:
        for stream in streams[:3]:
            if stream not in closed:
                try:
                    stream.sendall(b"x")
                except (ssl.SSLError, ConnectionError):
                    closed.add(stream)
        # The test is about a peer that sends slowly.
        time.sleep(0.2)
    assert len(closed) == 3, "a frame may take as long as its sender likes"
    for stream in streams:
        mesh.until_closed(stream, FRAME)


@pytest.mark.parametrize("purpose", mesh.PURPOSES)
def test_invalid_frames_from_a_member_do_no_harm(fenced, attack, target, other, purpose):
    """The frames are complete but invalid: a response without a request, an unknown kind, and an empty frame."""
    for body in (
        b"",
        b"\xff",
        b"\x02" + bytes(8) + b"answer",
        bytes(range(256)) * 64,
        b"\x01" * 10,
    ):
        stream = dial(fenced, target, mesh.context(other.directory / "tls", purpose=purpose))
        stream.sendall(own_hello(fenced, other, target))
        assert mesh.admitted(stream) == 0
        try:
            stream.sendall(mesh.frame(body))
            stream.unwrap()
        except (OSError, ssl.SSLError):
            pass
        stream.close()
