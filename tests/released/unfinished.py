"""Three nodes of a release that were killed in the middle of their work on files, as they are on disk.

An application with an observed definition ran on n1. The tree lacks three kinds of changes: records that are in the
log, a record that only n1 has, and drafts of n1. Each has a random word, which shows where it is stored.
"""

import json
import re
import secrets
import sys

import nodes
import pair

from harness import wait_for

DIRECTORIES = [*nodes.DIRECTORIES, "var/lib/litefs-py-apps", "var/lib/app"]
ORIGINALS = """
cd /var/lib/app
mkdir data && seq 30000 >data/patched && echo old >data/renamed && echo old >data/removed
echo 'colour: blue' >settings.yml && chown -R daemon:daemon data
"""
OPTIONS = "--replicate /var/lib/app/data --replicate /var/lib/app/settings.yml --user root --write-behind --keep-running"
DATA = "/litefs/notes/host/var/lib/app/data"
PUBLISHED = """
mkdir /litefs/drafts && cd /litefs/drafts
seq 30000 >edited && echo first >appended && echo old >rewritten && echo old >open
"""
# The other nodes are killed right after the sync, because a fold follows within half a second.
COMMITTED_RECORDS = """
import os, pathlib, signal
os.chdir("{data}")
os.mkdir("made")
pathlib.Path("made/file").write_text("{committed}")
with open("patched", "r+b") as file:
    file.seek(70000)
    file.write(b"{patch}")
os.rename("renamed", "made/renamed")
os.chmod("made/renamed", 0o600)
os.remove("removed")
os.fsync(os.open(".", os.O_RDONLY))
for pid in {others}:
    os.kill(pid, signal.SIGKILL)
pathlib.Path("behind").write_text("{behind}")
"""
# Without a quorum each close fails, and the node keeps the draft.
OVERDUE_DRAFTS = """
cd /litefs/drafts
echo {edited} | dd of=edited bs=1K seek=70 conv=notrunc status=none &
echo {appended} | dd of=appended oflag=append conv=notrunc status=none &
echo {rewritten} | dd of=rewritten status=none &
wait
"""
# The node dies before it tries to publish this one.
OPEN_DRAFT = """
import os, signal
os.write(os.open("/litefs/drafts/open", os.O_WRONLY), b"{open}")
os.kill({pid}, signal.SIGKILL)
"""
# The node and the part of its data directory that have each word. No node's tree has it.
STORED_IN = {
    "committed": ("n2", "raft"),
    "patch": ("n2", "raft"),
    "behind": ("n1", "files/records"),
    **dict.fromkeys(("edited", "appended", "rewritten", "open"), ("n1", "files/draft")),
}
# src/logic/cluster/encoding.rs
STATE_WITH_BATCHES = b"LFSPYCST" + (7).to_bytes(4, "big")


def python(place, code):
    place.sh(f"{sys.executable} <<'END'\n{code}\nEND")


def count(place, prefix, word):
    """How often the files of the data directory whose path begins with `prefix` have the word."""
    data = place.directory / "var/lib/litefs-py"
    paths = [path for path in data.rglob("*") if str(path.relative_to(data)).startswith(prefix)]
    return sum(path.read_bytes().count(word) for path in paths if path.is_file())


def store_state_with_batches(place):
    """Writes until the node has stored its state at a moment at which that has unfolded records."""

    def has_batches():
        place.sh(f"for n in 1 2 3 4; do yes $n $$ | head -c 60K >{DATA}/filler; done")
        return count(place, "raft/state", STATE_WITH_BATCHES)

    with place.changed(raft={"log_purge_bytes": "1MiB"}):
        wait_for(has_batches, 120, "a state with batches")


def check_stored(places, words):
    """Fails if the nodes were quicker than the recording, and have finished some of the work."""
    assert count(places["n1"], "raft/state", STATE_WITH_BATCHES), "the state has no batches"
    for change, (name, prefix) in STORED_IN.items():
        word = words[change].encode()
        # A fold would be a second entry of the log with this word.
        assert count(places[name], prefix, word) == 1, f"{prefix} of {name} and {change}"
        assert not any(count(place, "dbs", word) for place in places.values()), change


def definition(place):
    """Returns the application's definition as it is stored."""
    return json.loads(place.sh("cat /litefs/.litefs-py-apps/notes/*").stdout)


def is_finished(place):
    """Whether the node has no write that the others lack."""
    return not place.by_socket("/cluster")[1]["unpublished_age_ms"]


def shown(place):
    """Returns the tree without `lost+found`, and the text of each file there by the path that it came from."""
    tree, set_aside = {}, {}
    for path, facts in nodes.tree(place).items():
        if not path.startswith("lost+found"):
            tree[path] = facts
        elif copy := re.fullmatch(r"lost\+found/(.*/)[0-9a-f]{16}-(.*)", path):
            set_aside[copy[1] + copy[2]] = place.sh(f"cat /litefs/{path}").stdout
    return {"tree": tree, "set aside": set_aside}


def record(places, directory):
    n1, n2, n3 = places.values()
    words = {change: secrets.token_hex(16) for change in STORED_IN}
    nodes.found(places)
    nodes.join(places, "n2")
    nodes.join(places, "n3")
    n1.sh("litefs-py switchover --to n2")
    n1.sh(ORIGINALS + PUBLISHED)
    with pair.added(n1, OPTIONS):
        stored = definition(n1)
        assert stored["format"] == 3 and stored["observed"]["files"], stored
        store_state_with_batches(n1)
        # A lock is a transaction of the tree, and so folds all earlier records.
        n1.sh("flock /litefs/drafts/open true")
        python(n1, COMMITTED_RECORDS.format(data=DATA, others=[n2.pid, n3.pid], **words))
        with n1.impatient():
            n1.sh(OVERDUE_DRAFTS.format(**words))
        expected = {"tree": nodes.tree(n1), "set aside": {"drafts/open": words["open"]}}
        python(n1, OPEN_DRAFT.format(pid=n1.pid, **words))
    nodes.kill(places)
    check_stored(places, words)
    nodes.pack(places, directory / "unfinished.tar.xz", DIRECTORIES)
    (directory / "unfinished.json").write_text(json.dumps(expected, indent=1) + "\n")
