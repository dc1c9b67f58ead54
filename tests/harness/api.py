"""HTTP requests to a node, over TCP, over its Unix socket, or over an open connection."""

import http.client
import json
import os
import socket


class UnixConnection(http.client.HTTPConnection):
    """HTTP through a Unix socket, which can be reached from any network namespace."""

    def __init__(self, path, timeout):
        super().__init__("localhost", timeout=timeout)
        self.path = str(path)

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        # The path of a socket is limited to 108 bytes, and that of a test's directory may be longer.
        directory = os.open(os.path.dirname(self.path), os.O_PATH)
        try:
            self.sock.connect(f"/proc/self/fd/{directory}/{os.path.basename(self.path)}")
        finally:
            os.close(directory)


def request(connection, path, method="GET", body=None, headers=None):
    """Sends one request and closes the connection. Returns the status code and the body, as JSON, text or bytes.

    `body` is sent unchanged if it is bytes or text, and as JSON otherwise.
    """
    plain = body is None or isinstance(body, bytes | str)
    try:
        connection.request(method, path, body if plain else json.dumps(body), headers or {})
        response = connection.getresponse()
        answer = response.read()
    finally:
        connection.close()
    kind = response.headers.get_content_type()
    if kind == "application/json" and answer:
        return response.status, json.loads(answer)
    return response.status, answer.decode() if kind.startswith("text/") else answer


def try_request(connection, *arguments, **options):
    """Works like `request`, but returns (0, None) if the node does not answer."""
    try:
        return request(connection, *arguments, **options)
    except (OSError, http.client.HTTPException):
        return 0, None


def over(stream):
    """An HTTP connection over a socket that is connected."""
    connection = http.client.HTTPConnection("node")
    connection.sock = stream
    return connection
