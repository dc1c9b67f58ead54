"""A second network for the machines of a `Site`. The clients use it, and the cluster does not."""

from collections.abc import Iterator
from contextlib import contextmanager

from harness.processes import run

# A floating address in this network.
FRONT = "10.78.0.50"


def ip(machine, words: str, check: bool = True) -> str:
    return run("ip", "-n", getattr(machine, "name", machine), *words.split(), check=check).stdout


def add_own_address(site, name: str) -> None:
    ip(name, f"address add 10.78.0.{site.network.names.index(name) + 1}/24 dev eth1")


def plug_in(site, name: str) -> None:
    ip("hub", f"link add front-{name} type veth peer name eth1 netns {name}")
    ip("hub", f"link set front-{name} master front up")
    ip(name, "link set eth1 up")
    add_own_address(site, name)


@contextmanager
def client_network(site) -> Iterator[None]:
    ip("hub", "link add front up type bridge")
    for name in site.network.names:
        plug_in(site, name)
    try:
        yield
    finally:
        for name in site.network.names:
            ip(name, "link delete eth1", check=False)
        ip("hub", "link delete front")
