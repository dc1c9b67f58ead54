"""GlusterFS with three copies on this machine. It has namespaces of its own, so that nothing else can reach it."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import wait_for
from harness.processes import children, spawn

# GlusterFS refuses bricks on 127.0.0.1. The address is one of those for documentation (RFC 5737).
START = """
cd "$0"
ip link set lo up
ip link add name gluster type veth peer name unused
ip address add 192.0.2.1/24 dev gluster
ip link set gluster up && ip link set unused up
for directory in /var/lib/glusterd /var/log/glusterfs /run; do mkdir -p $directory; mount -t tmpfs none $directory; done
mkdir brick1 brick2 brick3 mount
glusterd
gluster --mode=script volume create bench replica 3 192.0.2.1:"$PWD"/brick{1,2,3} force
gluster --mode=script volume start bench
mount -t glusterfs 192.0.2.1:/bench mount
touch ready
exec sleep infinity
"""


@contextmanager
def gluster(directory: Path) -> Iterator[Path | None]:
    """Yields the mount of a volume with default settings, or None if GlusterFS is not installed."""
    environment = {**os.environ, "PATH": f"{os.environ['PATH']}:/usr/sbin"}
    if not shutil.which("glusterd", path=environment["PATH"]):
        yield None
        return
    directory.mkdir()
    unshare = ["unshare", "--net", "--mount-proc", "--pid", "--kill-child"]
    holder = spawn(
        *unshare, "bash", "-euc", START, directory, log=directory / "log", env=environment
    )
    try:
        wait_for(
            lambda: (directory / "ready").exists() or holder.poll() is not None, 120, "GlusterFS"
        )
        assert holder.poll() is None, (directory / "log").read_text()
        yield Path(f"/proc/{children(holder.pid)[0]}/root{directory.resolve()}/mount")
    finally:
        holder.kill()
        holder.wait()
        shutil.rmtree(directory, ignore_errors=True)
