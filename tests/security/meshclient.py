"""The mesh's protocol, as much as an attacker needs of it (src/mesh/lib.rs, "One connection")."""

import ssl
import struct
import time

PURPOSES = ("rpc", "raft", "bulk")


def context(certificate=None, ca=None, purpose="rpc"):
    """A TLS 1.3 context with the certificate in this directory, or with none. It does not verify the node."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.check_hostname = False
    made.verify_mode = ssl.CERT_NONE
    if ca is not None:
        made.load_verify_locations(ca)
        made.verify_mode = ssl.CERT_REQUIRED
    if certificate is not None:
        made.load_cert_chain(certificate / "node.crt", certificate / "node.key")
    if purpose is not None:
        made.set_alpn_protocols([f"litefs-py/1 {purpose}"])
    return made


def frame(body, length=None):
    """Builds a frame, whose header may state a wrong length."""
    return struct.pack(">I", len(body) if length is None else length) + body


def hello(me, to, version=1, process=7):
    return frame(struct.pack(">BQQQQI", version, me, to, 0, process, 6))


def admitted(stream):
    """Returns the node's verdict on a hello, which is 0 if it is accepted, or None if the node just disconnects."""
    answer = read(stream, 19)
    return answer[5] if len(answer) == 19 else None


def read(stream, count):
    """Reads this many bytes, or fewer if the connection ends."""
    got = b""
    try:
        while len(got) < count and (more := stream.recv(count - len(got))):
            got += more
    except (ssl.SSLError, ConnectionError):
        pass
    return got


def until_closed(stream, deadline):
    """Seconds until the node has hung up; fails if it has not by then (bounded-answer)."""
    began = time.monotonic()
    stream.settimeout(deadline)
    try:
        while stream.recv(65536):
            assert time.monotonic() - began < deadline, "it goes on talking"
    except (ssl.SSLError, ConnectionError):
        pass
    except TimeoutError:
        raise AssertionError(f"not closed within {deadline} s") from None
    return time.monotonic() - began
