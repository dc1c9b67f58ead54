"""The backups of a release: a plain and an encrypted one, on the share that its three nodes have in common."""

import json
import secrets
import subprocess

import nodes

from harness.backups import moment
from harness.places import SHARE

KEY_FILE = f"{SHARE}/key"
TARGETS = {
    "plain": {"url": f"file://{SHARE}/plain"},
    "encrypted": {"url": f"file://{SHARE}/encrypted", "key_file": KEY_FILE},
}
# Encrypted, they would make the fixture large.
EXCLUDED = ["large.db", "staged.db"]


def share_of(places):
    return places["n1"].directory.parent / "share"


def begin(places):
    """Backs up everything, and returns a time at which the backups have what the nodes show now."""
    (share_of(places) / "key").write_text(secrets.token_hex(32) + "\n")
    for name in TARGETS:
        (share_of(places) / name).mkdir()
    for place in places.values():
        place.sh(f"litefs-py config set backup.exclude '{json.dumps(EXCLUDED)}'")
        place.sh(f"litefs-py config set backup.targets '{json.dumps(list(TARGETS.values()))}'")
    return take(places)


def take(places):
    places["n1"].sh("litefs-py backup now")
    return moment()


def held(told):
    """Returns the part of the result of `nodes.told` that a backup contains."""
    return {
        what: {name: value for name, value in told[what].items() if name not in EXCLUDED}
        for what in ("contents", "tree")
    }


def pack(places, archive):
    command = ["tar", "--owner=0", "--group=0", "-cJf", archive, "-C", share_of(places), "."]
    subprocess.run(command, check=True)


def unpack(archive, places):
    """Replaces the content of the share with the archive."""
    places["n1"].sh(f"find {SHARE} -mindepth 1 -delete")
    subprocess.run(["tar", "--no-same-owner", "-xf", archive, "-C", share_of(places)], check=True)


def restore_cluster(place, target, *options):
    """Makes a new cluster of one node from a backup. Returns what it holds, in the form of `held`."""
    place.renew()
    key = f"--key-file {KEY_FILE}" if "key_file" in TARGETS[target] else ""
    own = f"--cluster restored --name {place.name} --address {place.address}:4321"
    place.sh(f"litefs-py init {own} --restore {TARGETS[target]['url']} {key} {' '.join(options)}")
    place.start()
    return held(nodes.told(place))
