"""The nodes of a release as they are on disk: three machines' configuration, certificates and data directories.

`fill` makes them by the commands of the manual; what they held then is kept beside them. They are killed, so that
the last rows are in the log alone.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from harness import wait_for
from harness.certificates import Authority
from harness.processes import TIMEOUT_FACTOR

HERE = Path(__file__).resolve().parent
DIRECTORIES = ["etc/litefs-py", "var/lib/litefs-py"]
# The log is purged, but is still longer than one segment. The second setting is for the certificates that the
# cluster issues.
SETTINGS = ["journal: any", "raft:\n  log_purge_bytes: 24MiB"]
VALIDITY = "  tls:\n    validity: 87600h\n"
# Repeated random bytes take much space on the disk, and little in an archive.
PAGE = os.urandom(3900).hex()
COUNT = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT {}) "
FILL = f"{COUNT}INSERT INTO filler SELECT x'{PAGE}' FROM c;"

ROWS = "CREATE TABLE t(id INTEGER PRIMARY KEY, word TEXT, part REAL, raw BLOB);"
MANY = f"{COUNT}INSERT INTO t(word, part, raw) SELECT 'word ' || n || ' of {{}}', n / 7.0, zeroblob(n % 50) FROM c;"
WAL = "PRAGMA journal_mode = wal;"
SMALL = "PRAGMA page_size = 512; PRAGMA auto_vacuum = full; PRAGMA encoding = 'UTF-16le';"
# The statements to run before and after the table is created.
DATABASES = {
    "wal.db": (
        WAL,
        "PRAGMA user_version = 7; PRAGMA application_id = 4711; CREATE INDEX i ON t(word);",
    ),
    "rollback.db": ("", "CREATE VIEW v AS SELECT word FROM t;"),
    "small-pages.db": (SMALL + WAL, ""),
    "large.db": (WAL, "CREATE TABLE filler(x);"),
    "staged.db": ("", "CREATE TABLE filler(x);"),
    "again.db": (WAL, ""),
    "deleted.db": (WAL, ""),
    "shop/orders.db": (WAL, ""),
}
# The databases that get the last rows.
CHANGED = ["wal.db", "rollback.db", "small-pages.db"]
# A file of each kind: of several pieces, in blocks, linked, empty, sparse, appended to, replaced, renamed, and of another
# user.
FILES = """
cd /litefs
mkdir -p shop/uploads/2026 shop/empty shop/gone
seq 40000 >shop/uploads/2026/numbers.txt
printf 'é\\0\\377' >'shop/uploads/Grüße und mehr.bin'
yes block | head -c 200K >shop/uploads/video && ln shop/uploads/video shop/video
touch shop/.hidden
truncate -s 3M shop/sparse && echo end >>shop/sparse
echo first >shop/log && echo old >shop/settings.yml && echo gone >shop/gone/file
ln -s uploads/2026 shop/newest
echo private >shop/private && chown 1234:4321 shop/private && chmod 600 shop/private
chown 1234:4321 shop/orders.db && chmod 640 shop/orders.db && chmod 1777 shop/uploads
touch -d '2001-02-03 04:05:06.789 UTC' shop/uploads/2026/numbers.txt
"""
LATER_FILES = """
cd /litefs/shop
echo second >>log && echo new >settings.new && mv settings.new settings.yml
rm -r gone && mv uploads/2026/numbers.txt uploads/2026/renamed.txt
echo edited | dd of=video bs=1K seek=100 conv=notrunc status=none
"""
# Each instance of the application records its epoch.
GUARD = """
litefs-py run web --data /litefs/web --lease 1m -- sh -c 'echo $LITEFS_PY_APP_EPOCH >>/litefs/web/epochs; exec sleep 600'
"""


def sql(place, name, text):
    busy_ms = int(10_000 * TIMEOUT_FACTOR)
    place.sh(
        f"sqlite3 -bail -cmd '.timeout {busy_ms}' /litefs/{name} <<'END' >/dev/null\n{text}\nEND",
        120,
    )


def configure(place):
    """What an operator may have changed in the file that `init` or `join` wrote."""
    path = place.directory / "etc/litefs-py/config.yml"
    text = path.read_text()
    for setting in SETTINGS:
        assert f"\n{setting.partition(':')[0]}:" not in text, text
        text += f"{setting}\n"
    path.write_text(text)


def found(places):
    """Creates the cluster with only n1."""
    n1 = places["n1"]
    n1.sh("litefs-py init --cluster released --name n1 --address 10.0.0.1:4321")
    path = n1.directory / "etc/litefs-py/config.yml"
    text = path.read_text()
    assert "  tls:\n" in text, text
    path.write_text(text.replace("  tls:\n", VALIDITY, 1))
    configure(n1)
    n1.start()


def join(places, name):
    place = places[name]
    token = places["n1"].sh("litefs-py token create").stdout.strip()
    own = f"--name {name} --address {place.address}:4321"
    place.sh(f"litefs-py join {token} --server 10.0.0.1:4321 {own}")
    configure(place)
    place.start()
    wait_for(lambda: f"{name} voter" in members(places["n1"]), 60, f"{name} to vote")


def members(place):
    """Returns the name and the role of each member, as this node sees them."""
    told = json.loads(place.sh("litefs-py member list --json").stdout)
    return [f"{one['name']} {'voter' if one['role'] == 'leader' else one['role']}" for one in told]


def fill(places):
    """Creates everything that a data directory may hold: a removed member, databases and files of each kind, and a
    purged log."""
    found(places)
    join(places, "n2")
    join(places, "n3")
    places["n1"].sh("mkdir /litefs/shop")
    for place in places.values():
        place.sh("litefs-py barrier")
    for number, (name, (first, more)) in enumerate(DATABASES.items()):
        place = places[f"n{number % 3 + 1}"]
        sql(place, name, first + ROWS + more + MANY.format(100, name))
    n1, n2 = places["n1"], places["n2"]
    for _ in range(50):
        sql(n2, "large.db", FILL.format(200))
    n1.sh("rm /litefs/deleted.db /litefs/again.db")
    sql(n1, "again.db", WAL + ROWS + MANY.format(10, "another life"))
    # The node is removed and joins again under its name, which gives it another id.
    n1.sh("litefs-py member remove n2")
    wait_for(lambda: not n2.is_alive(), 30, "n2 to end")
    n2.renew()
    join(places, "n2")
    n1.sh("litefs-py token create --learner\nlitefs-py config set write.lock_wait 60ms")
    sql(n1, "staged.db", FILL.format(500))
    n1.sh(FILES)
    run_application(n1)


def run_application(place):
    """Runs one instance of the application, and returns the epochs of all its instances so far."""

    def epochs():
        return [int(line) for line in place.sh("cat /litefs/web/epochs || true").stdout.split()]

    before = epochs()
    guard = place.begin(GUARD)
    try:
        wait_for(lambda: epochs() != before, 120, "an instance of the application")
    finally:
        guard.terminate()
        guard.wait(60)
    return epochs()


def change(places):
    """The last writes, on all nodes."""
    places["n3"].sh(f"litefs-py barrier{LATER_FILES}")
    add_last_rows(places)


def add_last_rows(places):
    for place in places.values():
        place.sh("litefs-py barrier")
        for name in CHANGED:
            sql(place, name, MANY.format(20, f"the last of {place.name}"))


def tree(place):
    return json.loads(place.sh(f"{sys.executable} {HERE / 'tree.py'} /litefs").stdout)


def told(place):
    """What a node shows of itself, its databases and its files."""
    place.sh("litefs-py barrier")
    databases = json.loads(place.sh("litefs-py databases --json").stdout)
    paths = " ".join(f"/litefs/{one['name']}" for one in databases)
    applications = json.loads(place.sh("litefs-py app list --json").stdout)
    files = place.sh("ls /litefs").stdout.split()
    return {
        "tree": tree(place),
        "databases": {one["name"]: one["position"] for one in databases},
        "files": sorted(name for name in files if name.endswith(".db")),
        "contents": json.loads(place.sh(f"{sys.executable} {HERE / 'contents.py'} {paths}").stdout),
        "applications": {one["name"]: one["options"]["directory"] for one in applications},
        "members": sorted(members(place)),
        "changed settings": json.loads(place.sh("litefs-py config diff --json").stdout),
    }


def kill(places):
    for place in places.values():
        place.stop(signal.SIGKILL)


def pack(places, archive, directories=DIRECTORIES):
    """Archives the nodes with their holes, but without the files that only a running process has."""
    parts = [f"{name}/{directory}" for name in places for directory in directories]
    above = places["n1"].directory.parent
    command = ["tar", "--sparse", "--owner=0", "--group=0", "--exclude=lock", "--exclude=spare-*"]
    command += ["--exclude=*.sock"]
    # A higher level takes minutes for what repeats itself, and gains little.
    command += ["--use-compress-program=xz -3", "-cf", archive, "-C", above]
    subprocess.run([*command, *parts], check=True)


def unpack(archive, places):
    above = places["n1"].directory.parent
    subprocess.run(["tar", "--no-same-owner", "-xf", archive, "-C", above], check=True)


def renew_certificate(place):
    """Renews a certificate that has expired, as it does after two years. The CA beside it lasts for ten."""
    tls = place.directory / "etc/litefs-py/tls"
    lasts = ["openssl", "x509", "-noout", "-checkend", "86400", "-in", tls / "node.crt"]
    if subprocess.run(lasts, capture_output=True).returncode:
        authority = Authority(place.directory.parent / "n1/etc/litefs-py/tls")
        made = authority.issue(
            place.directory / "renewed", f"{place.name}.released.litefs.internal"
        )
        for name in ("node.crt", "node.key"):
            (tls / name).write_bytes((made / name).read_bytes())


def install(archive, places):
    """Replaces the machines' data with that of a release."""
    for place in places.values():
        place.renew()
    unpack(archive, places)
    for place in places.values():
        # A witness has none.
        if (place.directory / "etc/litefs-py/tls").exists():
            renew_certificate(place)


def start_all(places):
    for place in places.values():
        place.spawn()
    wait_for(lambda: all(place.serves() for place in places.values()), 60, "all nodes")
