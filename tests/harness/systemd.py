"""systemd as a node sees it: the socket of sd_notify(3), and the fd store that keeps the mount open while the next
daemon starts (sd_listen_fds(3))."""

import os
import socket
import sys

LARGEST = 64

# Moves the descriptors to the numbers at which the next daemon expects them, and executes that daemon.
HAND_OVER = """
import fcntl, os, sys
kept, command = [int(fd) for fd in sys.argv[1].split(",") if fd], sys.argv[2:]
high = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 200) for fd in kept]
for number, fd in enumerate(high, 3):
    os.dup2(fd, number, inheritable=True)
os.environ |= {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": str(len(kept))}
os.environ["LISTEN_FDNAMES"] = ":".join(["litefs-py-mount"] * len(kept))
os.execvp(command[0], command)
"""


class Systemd:
    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.socket.bind(str(path))
        self.path, self.seen, self.kept = str(path), [], []

    def read(self):
        """Receives what the daemon has sent, and returns all lines so far."""
        while True:
            try:
                message, descriptors, _, _ = socket.recv_fds(self.socket, 65536, LARGEST)
            except BlockingIOError:
                return self.seen
            lines = message.decode().splitlines()
            if "FDSTOREREMOVE=1" in lines:
                self.forget()
            self.seen += lines
            self.kept += descriptors

    def status(self):
        """The last line that `systemctl status` would show."""
        said = [x.removeprefix("STATUS=") for x in self.read() if x.startswith("STATUS=")]
        return said[-1] if said else ""

    def forget(self):
        """Closes the stored descriptors, so that applications stop waiting for the mount."""
        while self.kept:
            os.close(self.kept.pop())

    def inside(self):
        """Returns the command prefix and the process options that pass the stored descriptors to the next daemon."""
        self.read()
        environment = {**os.environ, "NOTIFY_SOCKET": self.path, "FDSTORE": str(LARGEST)}
        kept = ",".join(map(str, self.kept))
        return [sys.executable, "-c", HAND_OVER, kept], {"pass_fds": self.kept, "env": environment}
