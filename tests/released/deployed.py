"""Three nodes of a release with a deployed application as they are on disk, and their backup.

The state file has the first releases, and the log the steps of the others. The backup has a named restore point. The
application's last commits were pending, so they are bundles in the log.
"""

import json
import shlex

import backups
import nodes
import pair

from harness import wait_for
from harness.places import SHARE

DIRECTORIES = [*nodes.DIRECTORIES, "var/lib/litefs-py-apps"]
DATABASE = "notes/notes.db"
# Each start records its version in a file and in a database, as a migration would. The version `broken` then exits.
SCRIPT = f"""
cd /litefs/notes
echo $LITEFS_PY_APP_EPOCH >>epochs
echo $0 >>versions
sqlite3 -bail -cmd '.timeout 60000' notes.db "{nodes.WAL} CREATE TABLE IF NOT EXISTS t(word); INSERT INTO t VALUES ('$0')"
test $0 != broken || exit 1
exec python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 8001)); [s.accept()[0].close() for _ in iter(int, 1)]'
""".strip().replace("\n", "; ")
# Only a release whose clients wait is taken back.
OPTIONS = "--write-behind=all --listen 127.0.0.1:8000 --to 127.0.0.1:8001"
POINT = "with-v2"
PENDING_COMMITS = 300


def command(version):
    return shlex.join(["sh", "-c", SCRIPT, version])


def update(place, version):
    place.sh(f"litefs-py app update notes --yes -- {command(version)}", 180)


def fail_to_update(place):
    words = f"notes --yes --start-timeout 5s -- {command('broken')}"
    done = place.sh(f"! litefs-py app update {words}", 180)
    assert history(place)["releases"][-1]["outcome"] == "taken_back", done.stderr


def words(place, database=f"/litefs/{DATABASE}"):
    query = f"sqlite3 -cmd '.timeout 60000' {database} 'SELECT word FROM t ORDER BY rowid'"
    return place.sh(f"litefs-py barrier >/dev/null; {query}").stdout.split()


def versions(place, directory="/litefs/notes"):
    """The versions that have started on the data. The file and the database must agree."""
    in_file = place.sh(f"litefs-py barrier >/dev/null; cat {directory}/versions").stdout.split()
    assert in_file == [word for word in words(place, f"{directory}/notes.db") if word != "pending"]
    return in_file


def history(place):
    return json.loads(place.sh("litefs-py app history notes --json").stdout)


def store_state(place):
    """Writes until the node has stored its state."""
    file = place.directory / "var/lib/litefs-py/raft/state"
    before = file.exists() and file.read_bytes()
    nodes.sql(place, "large.db", "CREATE TABLE filler(x);")

    def is_stored():
        nodes.sql(place, "large.db", nodes.FILL.format(100))
        return file.exists() and file.read_bytes() != before

    with place.changed(raft={"log_purge_bytes": "1MiB"}):
        wait_for(is_stored, 120, "the state file")


def commit_in_bundles(place):
    def entries():
        place.sh("litefs-py barrier")
        return place.by_socket("/cluster")[1]["applied_index"]

    before = entries()
    inserts = "INSERT INTO t VALUES ('pending');\n" * PENDING_COMMITS
    nodes.sql(place, DATABASE, f"PRAGMA synchronous = normal;\n{inserts}")
    place.sh("sync /litefs/notes")
    assert entries() - before < PENDING_COMMITS / 2, "the commits were not pending"


def record(places, directory):
    n1, n2, _ = places.values()
    nodes.found(places)
    nodes.join(places, "n2")
    nodes.join(places, "n3")
    n1.sh(f"""
        mkdir {SHARE}/plain
        litefs-py config set backup.exclude large.db
        litefs-py config set backup.keep 87600h
        litefs-py config set backup.targets {backups.TARGETS["plain"]["url"]}
    """)
    with pair.added(n1, OPTIONS, command("v1")):
        update(n1, "v2")
        n1.sh(f"litefs-py backup keep {POINT}")
        fail_to_update(n1)
        store_state(n1)
        update(n1, "v3")
        fail_to_update(n1)
        update(n1, "v4")
        n1.sh("litefs-py app rollback notes --yes", 180)
        commit_in_bundles(n1)
        assert words(n2).count("pending") == PENDING_COMMITS
        expected = {"history": history(n2), "versions": versions(n2), "tree": nodes.tree(n2)}
        nodes.kill(places)
    backups.pack(places, directory / "deployed-backup.tar.xz")
    nodes.pack(places, directory / "deployed.tar.xz", DIRECTORIES)
    (directory / "deployed.json").write_text(json.dumps(expected, indent=1) + "\n")
