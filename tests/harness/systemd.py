"""What a node tells systemd."""

import socket


class Systemd:
    """The notification socket of sd_notify(3), and the messages that it has received."""

    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(path))
        self.path, self.seen = str(path), []

    def read(self):
        self.socket.settimeout(0.01)
        try:
            while True:
                self.seen += self.socket.recv(65536).decode().splitlines()
        except TimeoutError:
            return self.seen

    def status(self):
        """The last line that `systemctl status` would show."""
        said = [x.removeprefix("STATUS=") for x in self.read() if x.startswith("STATUS=")]
        return said[-1] if said else ""
