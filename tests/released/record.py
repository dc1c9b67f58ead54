#!/usr/bin/env python3
"""Writes what a version offers, and what it leaves on disk, when it is released: tests/fixtures/released/VERSION.

    cargo build-for-tests && .venv/bin/python tests/released/record.py [VERSION]

Needs root, /dev/fuse and python/.venv (`make setup`); five minutes. VERSION is Cargo.toml's unless it is named.
What is there stays as it is: it is what people have.

A release's directory has three nodes and their backups. Depending on the release, it also has a pair with a witness, a seed,
a flat cluster, one that was killed with unfinished work, one with the releases of an application, and one whose version was
never raised. For each release whose manual still binds us, it lists the commands, settings, routes, metrics, exit codes,
package files, NixOS options and Python names that the manual shows, one on each line.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "images" / "packaging"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import backups
import deployed
import nodes
import pair
import unfinished
import unraised
from common import version
from offer import ROOT, offers
from releases import RELEASED, write

from harness import DevCluster, isolation
from harness.places import three_places


def offered(directory):
    """Writes the lists of the interface."""
    with tempfile.TemporaryDirectory() as place:
        cluster = DevCluster(Path(place) / "dev")
        try:
            found = offers(cluster.program, cluster.start())
        finally:
            cluster.stop()
            cluster.clear()
    for kind, offer in found.items():
        write(directory / f"{kind}.json", offer)
    python = ROOT / "python"
    command = [python / ".venv/bin/python", python / "tools/offer.py", "--shown"]
    subprocess.run([*command, directory / "python.json"], check=True)


def left_on_disk(directory):
    """Saves three nodes and their backups, and the content of each."""
    with tempfile.TemporaryDirectory() as place, three_places(Path(place)) as places:
        nodes.fill(places)
        at = backups.begin(places)
        earlier = {"at": at, **backups.held(nodes.told(places["n1"]))}
        nodes.change(places)
        told = {name: nodes.told(place) for name, place in places.items()}
        backups.take(places)
        nodes.kill(places)
        backups.pack(places, directory / "backups.tar.xz")
        nodes.pack(places, directory / "nodes.tar.xz")
    (directory / "nodes.json").write_text(json.dumps(told, indent=1) + "\n")
    states = {"earlier": earlier, "newest": backups.held(told["n1"])}
    (directory / "backups.json").write_text(json.dumps(states, indent=1) + "\n")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("version", nargs="?", default=version())
    directory = RELEASED / parser.parse_args().version
    if directory.exists():
        sys.exit(f"{directory} is there")
    isolation.enter_network_and_mounts()
    offered(directory)
    left_on_disk(directory)
    for cluster in (pair, unfinished, deployed, unraised):
        with tempfile.TemporaryDirectory() as place, three_places(Path(place)) as places:
            cluster.record(places, directory)
    for path in sorted(directory.iterdir()):
        print(f"{path.relative_to(ROOT)}: {path.stat().st_size} bytes")


if __name__ == "__main__":
    main()
