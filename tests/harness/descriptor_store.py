"""An fd store like systemd's, which keeps a daemon's mount open while the next daemon starts (sd_notify(3),
sd_listen_fds(3))."""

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


class DescriptorStore:
    def __init__(self, folder):
        self.path = folder / "notify.sock"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.socket.bind(str(self.path))
        self.kept = []

    def listen(self):
        """Receives the messages and descriptors that the daemon has sent so far."""
        while True:
            try:
                message, descriptors, _, _ = socket.recv_fds(self.socket, 4096, LARGEST)
            except BlockingIOError:
                return
            lines = message.decode().split("\n")
            if "FDSTOREREMOVE=1" in lines:
                self.forget()
            self.kept += descriptors

    def forget(self):
        """Closes the stored descriptors, so that applications stop waiting for the mount."""
        while self.kept:
            os.close(self.kept.pop())

    def inside(self):
        """Returns the command prefix and the process options that pass the stored descriptors to the next daemon."""
        self.listen()
        environment = {**os.environ, "NOTIFY_SOCKET": str(self.path), "FDSTORE": str(LARGEST)}
        kept = ",".join(map(str, self.kept))
        return [sys.executable, "-c", HAND_OVER, kept], {"pass_fds": self.kept, "env": environment}
