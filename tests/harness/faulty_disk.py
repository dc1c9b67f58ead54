"""A disk that can be slow or hang: ext4 on a loop device, whose backing file this program serves through FUSE.

    faulty_disk.py IMAGE DEVICE_FILE

Each line on its standard input sets the seconds that a sync takes, or the bytes that it writes in a second
(`rate N`), or says `hang`. The disk fails when that input ends,
so nothing keeps waiting for the disk of a test that has died. The structures are those of linux/fuse.h.
"""

import ctypes
import errno
import math
import os
import struct
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, FLUSH, INIT = 3, 14, 15, 16, 18, 20, 25, 26
# FORGET, INTERRUPT and BATCH_FORGET get no answer.
UNANSWERED = {2, 36, 42}
HEADER_BYTES, WRITE_BYTES_MAX = 40, 128 << 10
FUSE_BIG_WRITES, FOPEN_DIRECT_IO = 1 << 5, 1


class FaultyDisk:
    """Mounts a new disk on `directory`. Use it in a mount namespace of its own."""

    def __init__(self, directory: Path, mib: int = 512) -> None:
        self.directory, self.ballast = directory, directory / "ballast"
        image, self.device = directory.with_suffix(".image"), directory.with_suffix(".device")
        directory.mkdir()
        self.device.touch()
        with image.open("wb") as file:
            file.truncate(mib << 20)
        # Without this, the kernel would write the inode tables in the background.
        eager = "lazy_itable_init=0,lazy_journal_init=1"
        subprocess.run(
            ["mkfs.ext4", "-q", "-b4096", f"-N{8 * mib}", "-E", eager, image], check=True
        )
        command = [sys.executable, "-IS", __file__, image, self.device]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.server = subprocess.Popen(command, text=True, bufsize=1, **pipes)
        assert self.server.stdout.readline() == "mounted\n"
        subprocess.run(["mount", "-t", "ext4", "-o", "loop", self.device, directory], check=True)

    def set_sync_seconds(self, seconds: float) -> None:
        print(seconds, file=self.server.stdin)

    def set_bytes_per_second(self, rate: float) -> None:
        print("rate", rate, file=self.server.stdin)

    def hang(self) -> None:
        print("hang", file=self.server.stdin)

    def fill(self, free_mib: int) -> None:
        disk = os.statvfs(self.directory)
        with self.ballast.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, disk.f_bavail * disk.f_frsize - (free_mib << 20))

    def repair(self) -> None:
        self.set_sync_seconds(0)
        self.set_bytes_per_second(math.inf)
        self.ballast.unlink(missing_ok=True)

    def remove(self) -> None:
        self.set_sync_seconds(0)
        # The test's cluster may have removed these mounts already.
        subprocess.run(["umount", "--lazy", "--quiet", self.directory, self.device], check=False)
        self.server.communicate()


class Server:
    def __init__(self, image: str) -> None:
        self.image = os.open(image, os.O_RDWR)
        self.sync_seconds, self.is_working = 0.0, threading.Event()
        self.bytes_per_second = math.inf
        self.is_working.set()

    def answer(self, opcode: int, body: bytes) -> bytes | None:
        if opcode == INIT:
            head = struct.pack("<4I2HI", 7, 31, 0, FUSE_BIG_WRITES, 16, 12, WRITE_BYTES_MAX)
            return head.ljust(64, b"\0")
        if opcode == GETATTR:
            size = os.fstat(self.image).st_size
            attributes = struct.pack("<3Q36x2I", 1, size, size // 512, 0o100600, 1)
            return (struct.pack("<Q8x", 3600) + attributes).ljust(104, b"\0")
        if opcode == OPEN:
            return struct.pack("<QI4x", 0, FOPEN_DIRECT_IO)
        if opcode in (RELEASE, FLUSH):
            return b""
        if opcode not in (READ, WRITE, FSYNC):
            return None
        self.is_working.wait()
        if opcode == FSYNC:
            time.sleep(self.sync_seconds)
            return b""
        offset, size = struct.unpack_from("<8xQI", body)
        if opcode == READ:
            return os.pread(self.image, size, offset)
        time.sleep(size / self.bytes_per_second)
        return struct.pack("<I4x", os.pwrite(self.image, body[-size:], offset))

    def serve(self, connection: int) -> None:
        # Reading fails when the file is unmounted.
        with suppress(OSError):
            while request := os.read(connection, WRITE_BYTES_MAX + 4096):
                opcode, unique = struct.unpack_from("<4xIQ", request)
                if opcode not in UNANSWERED:
                    body = self.answer(opcode, request[HEADER_BYTES:])
                    error, body = (-errno.ENOSYS, b"") if body is None else (0, body)
                    os.write(connection, struct.pack("<IiQ", 16 + len(body), error, unique) + body)


def main(image: str, device: str) -> None:
    server, connection = Server(image), os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={connection},rootmode=100000,user_id=0,group_id=0,allow_other"
    if ctypes.CDLL(None).mount(b"faulty-disk", device.encode(), b"fuse", 0, options.encode()):
        sys.exit(f"cannot mount {device}")
    threading.Thread(target=server.serve, args=[connection], daemon=True).start()
    print("mounted", flush=True)
    for line in sys.stdin:
        if line == "hang\n":
            server.is_working.clear()
        elif line.startswith("rate"):
            server.bytes_per_second = float(line.split()[1])
        else:
            server.sync_seconds = float(line)
            server.is_working.set()


if __name__ == "__main__":
    main(*sys.argv[1:])
