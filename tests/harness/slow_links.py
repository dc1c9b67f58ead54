"""Distant and queueing links for the machines of a `Network`. They need no netem, which many kernels lack.

As a program, this is a long cable between two new tap devices, until its standard input ends:

    slow_links.py TAP TAP ONE_WAY_SECONDS
"""

import fcntl
import json
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

# linux/if_tun.h
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
FRAME_BYTES_MAX = 1 << 16
SWITCH = "hub"


def configure(network, name: str, program: str, *lines: str) -> None:
    command = [*network.inside(name), program, "-batch", "-"]
    subprocess.run(command, input="\n".join([*lines, ""]), text=True, check=True)


@contextmanager
def distance(network, name: str, round_trip_ms: int) -> Iterator[None]:
    """Puts a long cable between this machine and the switch."""
    near, far, bridge = (f"{name}-{part}" for part in ("near", "far", "bridge"))
    program = [sys.executable, "-IS", __file__, near, far, str(round_trip_ms / 2000)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*network.inside(SWITCH), *program], **pipes) as cable:
        assert cable.stdout.readline() == b"ready\n"
        ports = {near: "br0", far: bridge, name: bridge}
        plugs = [f"link set {port} master {master} up" for port, master in ports.items()]
        configure(network, SWITCH, "ip", f"link add {bridge} up type bridge", *plugs)
        try:
            yield
        finally:
            configure(network, SWITCH, "ip", f"link set {name} master br0", f"link del {bridge}")


@contextmanager
def slow_router(network, names: list[str], mbit: int, queue_ms: int) -> Iterator[None]:
    """Sends all traffic between these machines through a router whose ports are slow. Linux keeps the queue of a
    machine's own link short, but it knows nothing of a router's."""
    router = f"{network.subnet}.254"
    settings = ["ip_forward=1", "conf.all.send_redirects=0", "conf.br0.send_redirects=0"]
    sysctl = ["sysctl", "-q", *(f"net.ipv4.{setting}" for setting in settings)]
    subprocess.run([*network.inside(SWITCH), *sysctl], check=True)

    def change(verb: str) -> None:
        queue = f"tbf rate {mbit}mbit burst 64kb latency {queue_ms}ms" if verb == "add" else ""
        configure(network, SWITCH, "ip", f"address {verb} {router}/24 dev br0")
        configure(network, SWITCH, "tc", *(f"qdisc {verb} dev {one} root {queue}" for one in names))
        for name in names:
            others = [network.address(other) for other in names if other != name]
            # Debian and Ubuntu use CUBIC, which fills a queue until packets are lost.
            routes = [f"route {verb} {other} via {router} congctl cubic" for other in others]
            configure(network, name, "ip", *routes)

    change("add")
    try:
        yield
    finally:
        change("del")


def dropped_packets(network, name: str) -> int:
    """How many packets for this machine have not fitted into the queue of the `slow_router`."""
    command = [*network.inside(SWITCH), "tc", "-statistics", "-json", "qdisc", "show", "dev", name]
    return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)[0]["drops"]


def main(first: str, second: str, seconds: str) -> None:
    taps = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
    for tap, name in zip(taps, (first, second), strict=True):
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    other_end = dict(zip(taps, reversed(taps), strict=True))
    print("ready", flush=True)
    under_way: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for source in select.select([0, *taps], [], [], wait)[0]:
            if source == 0:
                return
            due = time.monotonic() + float(seconds)
            under_way.append((due, other_end[source], os.read(source, FRAME_BYTES_MAX)))
        while under_way and under_way[0][0] <= time.monotonic():
            _, tap, frame = under_way.popleft()
            os.write(tap, frame)


if __name__ == "__main__":
    main(*sys.argv[1:])
