"""Namespaces for tests: mounts, network and processes.

The nodes' network, FUSE mounts and small file systems exist only inside them. When the last process
of a namespace ends, the kernel removes all of that, so nothing has to be cleaned up, and no port or name
can collide with a test that runs at the same time.
"""

import ctypes
import fcntl
import os
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.processes import die_with_parent, run
from harness.programs import why_no_cluster

CLONE_NEWNS, CLONE_NEWPID, CLONE_NEWNET = 0x00020000, 0x20000000, 0x40000000
MS_REMOUNT, MS_BIND, MS_REC, MS_UNBINDABLE, MS_PRIVATE = 0x20, 0x1000, 0x4000, 0x20000, 0x40000
MNT_FORCE, MNT_DETACH = 1, 2

LIBC = ctypes.CDLL(None, use_errno=True)

PROXY_VARIABLES = [
    case(name)
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
    for case in (str.lower, str.upper)
]

# What `host_network` needs: the caller's proxy variables, and the machine's network namespace.
_proxies = {}
_host_network = None


def why_not(program):
    """Returns the reason why this machine cannot run the tests, or None."""
    return why_no_cluster(program, ["ip", "nft", "nsenter", "openssl", "sqlite3"])


def call(name, *arguments):
    if getattr(LIBC, name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def mount(source, target, kind, flags=0, data=None):
    parts = (source, target, kind)
    text = [os.fsencode(part) if part is not None else None for part in parts]
    call("mount", *text, ctypes.c_ulong(flags), data.encode() if data else None)


def end_mount(target):
    """Removes a mount by force, so that processes that wait for it get an error. Does nothing if there is no mount."""
    LIBC.umount2(str(target).encode(), MNT_FORCE | MNT_DETACH)


def reset_inherited_state():
    """Makes this process independent of its caller's signals, umask, locale, time zone and proxies.
    tests/scripts/isolated does the same for tests that pytest does not run."""
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    # Python itself ignores these two, and restores them for the programs that it starts.
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:
        if signal.getsignal(number) == signal.SIG_IGN:
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    os.umask(0o022)
    os.environ.update(LC_ALL="C.UTF-8", TZ="UTC")
    os.environ.pop("LANGUAGE", None)
    _proxies.update({name: os.environ.pop(name) for name in PROXY_VARIABLES if name in os.environ})


def make_mounts_private():
    mount(None, "/", None, MS_REC | MS_PRIVATE)
    os.makedirs("/run/netns", exist_ok=True)
    mount("tmpfs", "/run/netns", "tmpfs")


def has_namespaces() -> bool:
    """Whether this process can set up namespaces. Root in a container usually cannot."""
    probe = "unshare --mount --net ip link set lo up"
    return run("sh", "-c", probe, check=False).returncode == 0


def enter_network_and_mounts():
    """Moves this thread, and all that it starts from now on, into a new network and mount namespace.
    The network has only the loopback interface."""
    global _host_network
    _host_network = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    call("unshare", CLONE_NEWNS | CLONE_NEWNET)
    make_mounts_private()
    run("ip", "link", "set", "lo", "up")


@contextmanager
def host_network():
    """Programs that are started in this block have the machine's network, to download packages."""
    own = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    os.environ.update(_proxies)
    try:
        if _host_network is not None:
            call("setns", _host_network, CLONE_NEWNET)
        yield
    finally:
        if _host_network is not None:
            call("setns", own, CLONE_NEWNET)
        os.close(own)
        for name in _proxies:
            del os.environ[name]


@contextmanager
def installing(directory):
    """Wraps a download or a build into `directory`. The block has the machine's network, and other tests that need the
    same directory wait for it."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock, host_network():
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def enter():
    """Continues as the first process of new namespaces. The calling process waits for that one, forwards signals to
    it, and exits with its exit code."""
    reset_inherited_state()
    call("unshare", CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET)
    sys.stdout.flush()
    child = os.fork()
    if child == 0:
        die_with_parent(signal.SIGKILL)
        make_mounts_private()
        mount("proc", "/proc", "proc")
        return
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda number, _: os.kill(child, number))
    _, status = os.waitpid(child, 0)
    os._exit(os.waitstatus_to_exitcode(status) & 0xFF)


def enter_own_root(root, empty):
    """Moves this process into a mount namespace in which the paths `empty`, such as /litefs, are new and empty
    directories. Everything else is the machine's own, and nothing is created on the machine.

    `root` is an empty directory. A tmpfs is mounted there and becomes the root of the namespace."""
    empty = {Path(path) for path in empty}
    parents = {parent for path in empty for parent in path.parents}

    def mirror(source):
        target = root / source.relative_to("/")
        if source in empty:
            target.mkdir()
        elif source in parents:
            target.mkdir(exist_ok=True)
            if source.exists():
                target.chmod(source.stat().st_mode)
            wanted = {path for path in empty | parents if path.parent == source != path}
            for child in wanted | set(source.glob("*")):
                # Other tests create and remove files in /tmp at the same time.
                with suppress(FileNotFoundError):
                    mirror(child)
        elif source.is_symlink():
            target.symlink_to(os.readlink(source))
        else:
            target.mkdir() if source.is_dir() else target.touch()
            mount(source, target, None, MS_BIND | MS_REC)

    call("unshare", CLONE_NEWNS)
    mount(None, "/", None, MS_REC | MS_PRIVATE)
    mount("tmpfs", root, "tmpfs")
    # Otherwise the new root would be copied into itself with the directory that holds it.
    mount(None, root, None, MS_UNBINDABLE)
    mirror(Path("/"))
    mount(None, root, None, MS_PRIVATE)
    # pivot_root(2), NOTES: the old root is stacked on the new one, and is then unmounted.
    os.chdir(root)
    call("pivot_root", b".", b".")
    call("umount2", b".", MNT_DETACH)
    os.chdir("/")
