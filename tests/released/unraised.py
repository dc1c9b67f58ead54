"""Three nodes in the middle of an upgrade as they are on disk, and their backup.

They began as the unfinished cluster of the release before. Only n1 and n2 have run the new release, and n3 was down, so the
cluster's version was never raised.
"""

import json

import backups
import deployed
import nodes
import unfinished
from releases import RELEASED

from harness import wait_for
from harness.places import SHARE

SET_TARGET = f"litefs-py config set backup.targets {backups.TARGETS['plain']['url']}"


def release_before(directory):
    archives = sorted(RELEASED.glob("*/unfinished.tar.xz"))
    return [archive for archive in archives if archive.parent != directory][-1]


def record(places, directory):
    n1, n2, _ = places.values()
    upgraded = {"n1": n1, "n2": n2}
    nodes.install(release_before(directory), places)
    nodes.start_all(upgraded)
    wait_for(lambda: unfinished.is_finished(n1), 60, "the end of the drafts and the records")
    n1.sh(f"mkdir {SHARE}/plain")
    for place in upgraded.values():
        place.sh("litefs-py config set backup.exclude large.db --local")
        place.sh(f"{SET_TARGET} --local")
    deployed.store_state(n1)
    nodes.sql(n2, "wal.db", nodes.WAL + nodes.ROWS + nodes.MANY.format(100, "unraised"))
    backups.take(places)
    assert "n3 does not answer" in str(n1.by_socket("/cluster")[1]["unfinished_upgrade"])
    told = nodes.told(n1)
    expected = {what: told[what] for what in ("tree", "databases", "contents", "applications")}
    nodes.kill(upgraded)
    backups.pack(places, directory / "unraised-backup.tar.xz")
    nodes.pack(places, directory / "unraised.tar.xz", unfinished.DIRECTORIES)
    (directory / "unraised.json").write_text(json.dumps(expected, indent=1) + "\n")
