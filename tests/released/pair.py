"""Two nodes and a witness of a release as they are on disk, with an added application, and a seed for such a cluster.

n2 was killed first, so n1 holds the witness's vote, and is the only one that has the last rows.
"""

import shutil
import signal
import tempfile
from contextlib import contextmanager
from pathlib import Path

import nodes

from harness import PROGRAM, run, wait_for
from harness.witness import Witness, wait_until_vote_is_free, witness_of

# Each instance of the application records its epoch.
COMMAND = "sh -c 'echo $LITEFS_PY_APP_EPOCH >>/litefs/notes/epochs; exec sleep 600'"
ROWS = 200
DESCRIPTION = """
cluster: released
machines:
  - {{name: n1, address: 10.0.0.1}}
  - {{name: n2, address: 10.0.0.2/24, mac: "52:54:00:00:00:02"}}
witness: {{address: "10.0.0.3:4322", token: {token}}}
applications:
  notes: {{command: [sleep, "600"]}}
  web: {{compose: web/compose.yaml}}
"""


def witness_on(place):
    """Its data directory is where a node would have its own."""
    witness = Witness(place.directory, PROGRAM, f"{place.address}:4322", place.inside)
    witness.data = place.directory / "var/lib/litefs-py"
    return witness


@contextmanager
def running(place, command):
    process = place.begin(command)
    try:
        yield
    finally:
        process.terminate()
        process.wait(60)


@contextmanager
def guarded(place):
    """Does what the units of an added application do, because these machines have no systemd."""
    approvals = place.directory / "var/lib/litefs-py/approvals.json"
    with running(place, "litefs-py app serve"):
        wait_for(lambda: approvals.exists() and "notes" in approvals.read_text(), 60, "approval")
        with running(place, "litefs-py app guard notes"):
            yield


def epochs(place):
    return [int(line) for line in place.sh("cat /litefs/notes/epochs || true").stdout.split()]


def rows(place):
    place.sh("litefs-py barrier")
    return int(
        place.sh("sqlite3 -cmd '.timeout 30000' /litefs/wal.db 'SELECT count(*) FROM t'").stdout
    )


@contextmanager
def pretending_systemd(place):
    """The commands that deploy ask systemd whether the machine runs applications."""
    systemctl = place.directory / "bin" / "systemctl"
    systemctl.symlink_to(shutil.which("true"))
    try:
        yield
    finally:
        systemctl.unlink()


@contextmanager
def added(place, options="", command=COMMAND):
    """Adds the application with these options, and runs it during the block."""
    with pretending_systemd(place):
        adding = place.begin(f"litefs-py app add notes --yes --lease 1m {options} -- {command}")
        with guarded(place):
            assert adding.wait(60) == 0, place.log()
            wait_for(lambda: epochs(place), 60, "an instance of the application")
            yield


def record_seed(token, file):
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "web").mkdir()
        (directory / "web/compose.yaml").write_text("services:\n  web: {image: web}\n")
        (directory / "cluster.yml").write_text(DESCRIPTION.format(token=token))
        run(PROGRAM, "seed", directory / "cluster.yml", "--output", directory / "seed")
        shutil.copyfile(directory / "seed/litefs-py.seed", file)


def record(places, directory):
    n1, n2, third = places.values()
    nodes.found(places)
    nodes.join(places, "n2")
    with witness_on(third) as witness:
        n1.sh(f"litefs-py member add-witness {witness.address} --token {witness.token}")
        wait_until_vote_is_free([n1, n2])
        nodes.sql(n2, "wal.db", nodes.WAL + nodes.ROWS + nodes.MANY.format(ROWS // 2, "both"))
        with added(n1):
            pass
        n2.stop(signal.SIGKILL)
        wait_for(lambda: witness_of(n1).get("holder") and n1.is_ready(), 60, "the loan")
        nodes.sql(n1, "wal.db", nodes.MANY.format(ROWS // 2, "n1 alone"))
        n1.stop(signal.SIGKILL)
        record_seed(witness.token, directory / "litefs-py.seed")
    nodes.pack(places, directory / "pair.tar.xz")
