"""answer_killer.py PID N: kills a daemon just before it gives its Nth answer to the kernel.

The daemon has then done what the request asked for, and the kernel asks the next daemon again. This
program prints a line as soon as it counts, and exits with 0 when it has killed the daemon. strace
cannot do this, because it counts the calls of each thread separately.
"""

import ctypes
import os
import platform
import signal
import struct
import sys
from contextlib import suppress
from pathlib import Path

# From ptrace(2) and <linux/ptrace.h>.
SYSCALL, SEIZE, INTERRUPT, GET_SYSCALL_INFO = 24, 0x4206, 0x4207, 0x420E
TRACESYSGOOD, TRACECLONE = 1, 8
SYSCALL_STOP = signal.SIGTRAP | 0x80
SYSCALL_ENTRY = 1
WAIT_FOR_THREADS = 0x40000000  # __WALL
WRITEV = {"x86_64": 20, "aarch64": 66}[platform.machine()]
IO_URING_ENTER = 426

ptrace = ctypes.CDLL(None).ptrace
ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]


def is_about_to_answer(pid, thread):
    info = ctypes.create_string_buffer(88)
    ptrace(GET_SYSCALL_INFO, thread, len(info), info)
    kind, call, descriptor, submissions = struct.unpack_from("B23xQQQ", info)
    if kind == SYSCALL_ENTRY and call == IO_URING_ENTER:
        return submissions > 0
    if kind != SYSCALL_ENTRY or call != WRITEV:
        return False
    with suppress(FileNotFoundError):
        return os.readlink(f"/proc/{pid}/fd/{descriptor}") == "/dev/fuse"
    return False


def main(pid, answers):
    for task in Path(f"/proc/{pid}/task").iterdir():
        ptrace(SEIZE, int(task.name), None, TRACESYSGOOD | TRACECLONE)
        ptrace(INTERRUPT, int(task.name), None, None)
    print("counting", flush=True)
    while True:
        thread, status = os.waitpid(-1, WAIT_FOR_THREADS)
        if not os.WIFSTOPPED(status):
            continue
        stop = os.WSTOPSIG(status)
        if stop == SYSCALL_STOP and is_about_to_answer(pid, thread):
            answers -= 1
            if answers == 0:
                # From here on the exit code must say that the daemon is dead.
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
                return os.kill(pid, signal.SIGKILL)
        ptrace(SYSCALL, thread, None, 0 if stop in (SYSCALL_STOP, signal.SIGTRAP) else stop)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
