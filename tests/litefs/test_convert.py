"""`litefs-py convert` converts the data of stopped nodes between a real LiteFS and the embedded engine."""

import hashlib
import json
import re
import signal
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from rover import Rover

from harness import LOG_SCHEMA, PROGRAM, DevCluster, run, wait_for
from harness.bare_litefs import Bare, position
from harness.consul import Consul
from harness.exit_codes import CANNOT_CREATE, DATA, NO_INPUT, TRY_AGAIN, USAGE

MANY = (
    "WITH RECURSIVE s(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM s WHERE k < {n}) "
    "INSERT INTO log SELECT '{who}', k FROM s"
)
SECTION = re.compile(r"(?m)^litefs:\n(  .*\n)+")


def many(who, n=2000):
    return MANY.format(who=who, n=n)


def tree(directory):
    """Returns the content of all files below a directory, to check that the original is unchanged."""
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }


def set_config(node, engine, data):
    """The node has another engine, and another data directory, from its next start on."""
    file = node / "config.yml"
    text = re.sub(r"(?m)^engine: .*$", f"engine: {engine}", file.read_text())
    # The embedded engine refuses LiteFS's settings, so they wait in a file of their own.
    kept = node / "litefs-settings"
    if engine == "embedded":
        kept.write_text(SECTION.search(text)[0])
    text = SECTION.sub("", text) + (kept.read_text() if engine == "litefs" else "")
    file.write_text(re.sub(r"(?m)^data_dir: .*$", f"data_dir: {node / data}", text))


def convert(node, to, *more, check=True):
    config = ("--config", node / "config.yml")
    return run(PROGRAM, "convert", "--to", to, *config, *more, check=check)


def converted(node, to, old, new):
    """Converts a node from the directory `old` to `new`, and returns the command's output."""
    before = tree(node / old)
    set_config(node, to, new)
    told = json.loads(convert(node, to, "--from", node / old, "--json").stdout)
    assert tree(node / old) == before, "the original is kept as it was"
    for database in told["databases"]:
        assert database["checksum_before"] == database["checksum_after"]
        assert database["position"].endswith(database["checksum_after"])
        assert database["bytes"] == database["pages"] * 4096
    return told


def count(node, name):
    return node.sql(name, "SELECT count(*) FROM log")[0][0]


@pytest.fixture(scope="module")
def moved(make_cluster):
    """A cleanly stopped cluster with `engine: litefs` and two databases. n3 was stopped before the last rows."""
    cluster = make_cluster()
    cluster.create("wal.db", *LOG_SCHEMA)
    cluster.write("rollback.db", "PRAGMA journal_mode = delete")
    cluster.leader().sql("rollback.db", *LOG_SCHEMA, many("old", 300))
    cluster.leader().sql("wal.db", many("old", 20_000))
    for name in ("wal.db", "rollback.db"):
        cluster.settle(name)
    cluster.kill(cluster.node("n3"), signal.SIGTERM)
    cluster.write("wal.db", many("late", 500))
    expected = {name: cluster.leader().content(name) for name in ("wal.db", "rollback.db")}
    positions = {name: cluster.settle(name) for name in expected}
    assert cluster.stop() == 0
    return cluster, expected, positions


def test_conversion_works_in_both_directions(moved, measured):
    """Three nodes go from LiteFS to the embedded engine and back, and keep all rows and positions."""
    cluster, expected, positions = moved
    directory, nodes = cluster.directory, [cluster.directory / f"n{number}" for number in (1, 2, 3)]
    begun = time.monotonic()
    told = [converted(node, "embedded", "data", "moved") for node in nodes]
    assert [one["part"] for one in told] == ["founder", "newcomer", "newcomer"]
    for one in told[:2]:
        assert {db["name"]: db["position"] for db in one["databases"]} == positions
    embedded = DevCluster(directory, program=PROGRAM)
    try:
        embedded.start()
        wait_for(lambda: all(node.is_ready() for node in embedded.nodes), 120, "all nodes ready")
        measured(f"three nodes, litefs to embedded: {time.monotonic() - begun:.1f} s")
        for name, content in expected.items():
            assert embedded.settle(name, 60) == positions[name]
            assert {node.content(name) for node in embedded.running()} == {content}
        # n2 had everything, and n3 lacked a few pages. Only those were transferred, and nothing was set aside.
        for number, most in (("n2", 0), ("n3", 60)):
            node = embedded.node(number)
            came = re.findall(
                r"came from another node.*database=(?:\x1b\[0m)?wal.db.*?bytes=(\d+) there_before=(\d+)",
                re.sub(r"\x1b\[[0-9;]*m", "", node.log()),
            )
            assert came, "it came by pages"
            assert (int(came[-1][0]) - int(came[-1][1])) // 4096 <= most, came
            assert node.ask("/diverged")[1] == []
        for node in embedded.nodes:
            node.sql("wal.db", f"INSERT INTO log VALUES ('{node.name}', 1)")
        embedded.same("wal.db")
        assert count(embedded.nodes[0], "wal.db") == 20_503
        back = {name: embedded.settle(name) for name in expected}
        contents = {name: embedded.nodes[0].content(name) for name in expected}
        assert embedded.stop() == 0
    finally:
        embedded.clear()
    begun = time.monotonic()
    for node in nodes:
        told = converted(node, "litefs", "moved", "back")
        assert {db["name"]: db["position"] for db in told["databases"]} == back
    cluster.start()
    cluster.heal()
    measured(f"three nodes, embedded to litefs: {time.monotonic() - begun:.1f} s")
    for name, content in contents.items():
        assert cluster.settle(name, 60) == back[name]
        assert {node.content(name) for node in cluster.running()} == {content}
    cluster.write("wal.db", "INSERT INTO log VALUES ('again', 1)")
    cluster.same("wal.db")
    assert count(cluster.followers()[0], "wal.db") == 20_504


def together(nodes, *what):
    """Runs this on all nodes at once, as on separate machines."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda node: converted(node, *what), nodes))


def test_an_application_moves_and_loses_nothing(make_cluster, tmp_path, measured):
    """The application is stopped first, and the nodes when they are at one position. All acknowledged rows are there
    afterwards, and the downtime is measured."""
    cluster = make_cluster()
    cluster.create("load.db", *LOG_SCHEMA, many("old", 5000))
    with Rover(cluster, "load.db", tmp_path / "before") as rover:
        rover.wrote(time.time(), 50)
    moment = max(when for what, _, when, _ in rover.lines() if what == "+")
    position = cluster.settle("load.db")
    assert cluster.stop() == 0
    stopped = time.time()
    nodes = [cluster.directory / name for name in ("n1", "n2", "n3")]
    told = together(nodes, "embedded", "data", "moved")
    databases = [one["databases"] for one in told]
    assert [(one["position"], one["cut"]) for (one,) in databases] == [(position, False)] * 3
    done = time.time()
    embedded = DevCluster(cluster.directory, program=PROGRAM)
    try:
        embedded.start()
        with Rover(embedded, "load.db", tmp_path / "after") as after:
            after.wrote(time.time())
        pause = min(when for what, _, when, _ in after.lines() if what == "+") - moment
        embedded.same("load.db")
        rows = embedded.leader().sql(
            "load.db", "SELECT k, count(*) FROM log WHERE who = 'rover' GROUP BY k"
        )
        there = dict(rows)
        for k in rover.acknowledged() | after.acknowledged():
            assert there[k] == (k in rover.acknowledged()) + (k in after.acknowledged()), k
        measured(
            f"an application from litefs to embedded: {pause:.1f} s without a row, of it "
            f"{stopped - moment:.1f} s to stop and {done - stopped:.1f} s to convert"
        )
        assert embedded.stop() == 0
    finally:
        embedded.clear()


@pytest.fixture(scope="module")
def one(tmp_path_factory):
    """A cleanly stopped node of the embedded engine with a database."""
    directory = tmp_path_factory.mktemp("one") / "dev"
    cluster = DevCluster(directory, nodes=1, program=PROGRAM).start()
    try:
        cluster.create("app.db", *LOG_SCHEMA, many("a"))
        cluster.leader().sql("app.db", many("b", 100))
        position = cluster.settle("app.db")
        assert cluster.stop() == 0
    finally:
        cluster.clear()
    return directory / "n1", position


def test_litefs_alone_opens_what_was_converted(one, litefs, tmp_path):
    """LiteFS continues from the node's position, and its own check of all pages at the start finds nothing."""
    node, told = one
    consul = Consul()
    bare = Bare(litefs, tmp_path / "bare", consul)
    convert(node, "litefs", "--into", bare.data)
    try:
        bare.start().primary()
        assert position(bare.mount, "app.db") == told
        connection = bare.open("app.db")
        assert connection.execute("SELECT count(*) FROM log").fetchone() == (2100,)
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        connection.execute("INSERT INTO log VALUES ('litefs', 1)")
        connection.close()
        txid = int(told.split("/")[0], 16) + 1
        assert position(bare.mount, "app.db").startswith(f"{txid:016x}/")
        assert bare.stop() == 0
        bare.start().primary()
        connection = bare.open("app.db")
        assert connection.execute("SELECT count(*) FROM log").fetchone() == (2101,)
        connection.close()
        assert "checksum" not in bare.log(), bare.log()
    finally:
        bare.stop(signal.SIGKILL)
        consul.close()


def refused(done, code, *words):
    assert done.returncode == code, (done.returncode, done.stdout, done.stderr)
    for word in words:
        assert word in done.stderr, done.stderr
    return done


def test_a_rejected_conversion_changes_nothing(one, tmp_path):
    node, _ = one
    into = tmp_path / "into"
    refused(convert(node, "embedded", check=False), USAGE, "--from")
    refused(convert(node, "litefs", check=False), USAGE, "--into")
    refused(
        convert(node, "litefs", "--into", node / "data/litefs", check=False),
        USAGE,
        "within each other",
    )
    (tmp_path / "empty").mkdir()
    no = convert(node, "litefs", "--from", tmp_path / "empty", "--into", into, check=False)
    refused(no, NO_INPUT, "not a data directory")
    no = convert(node, "embedded", "--from", tmp_path / "empty", "--into", into, check=False)
    refused(no, NO_INPUT)
    into.mkdir()
    (into / "clusterid").write_text("x")
    refused(convert(node, "litefs", "--into", into, check=False), CANNOT_CREATE, "clusterid")
    assert tree(into) == {"clusterid": hashlib.sha256(b"x").hexdigest()}


def test_a_corrupt_page_stops_the_conversion(one, tmp_path):
    """This holds in both directions, before anything is written to the new directory."""
    node, _ = one
    copy = tmp_path / "copy"
    run("cp", "-a", node / "data", copy)
    database = next(copy.glob("dbs/*/database"))
    with open(database, "r+b") as file:
        file.seek(3 * 4096 + 4000)
        byte = file.read(1)
        file.seek(3 * 4096 + 4000)
        file.write(bytes([byte[0] ^ 1]))
    done = convert(node, "litefs", "--from", copy, "--into", tmp_path / "a", check=False)
    refused(done, DATA, "by its record")
    assert list((tmp_path / "a").iterdir()) == []
    convert(node, "litefs", "--into", tmp_path / "litefs")
    with open(tmp_path / "litefs/dbs/app.db/database", "r+b") as file:
        file.seek(4096 + 4000)
        file.write(b"!")
    done = convert(
        node, "embedded", "--from", tmp_path / "litefs", "--into", tmp_path / "b", check=False
    )
    refused(done, DATA, "its last LTX file says")
    assert not (tmp_path / "b").exists()


def test_a_node_that_runs_or_was_killed_is_not_converted(tmp_path):
    cluster = DevCluster(tmp_path / "dev", nodes=1, program=PROGRAM).start()
    try:
        cluster.create("app.db", *LOG_SCHEMA, many("a"))
        node, into = cluster.directory / "n1", tmp_path / "into"
        done = convert(node, "litefs", "--into", into, check=False)
        refused(done, TRY_AGAIN, "in use")
        cluster.leader().sql("app.db", many("b", 100))
        cluster.kill(cluster.leader())
        # What was committed last is in the log only.
        done = convert(node, "litefs", "--into", into, check=False)
        refused(done, DATA, "not stopped cleanly")
        assert list(into.iterdir()) == []
        cluster.heal()
        assert cluster.stop() == 0
        convert(node, "litefs", "--into", into)
        found = sqlite3.connect(f"file:{into}/dbs/app.db/database?immutable=1", uri=True)
        assert found.execute("SELECT count(*) FROM log").fetchone() == (2100,)
        found.close()
    finally:
        cluster.clear()


def test_an_interrupted_conversion_blocks_the_start_and_can_be_repeated(one, tmp_path):
    """`converting` marks an incomplete directory. A node refuses it, and the same command repairs it."""
    node, told = one
    data, into = tmp_path / "litefs", tmp_path / "into"
    convert(node, "litefs", "--into", data)
    convert(node, "embedded", "--from", data, "--into", into)
    assert {path.name for path in into.iterdir()} == {"dbs", "raft"}
    # This simulates an interruption between the two steps.
    (into / "converting").mkdir()
    (into / "raft").rename(into / "converting/raft")
    config = tmp_path / "config.yml"
    text = re.sub(r"(?m)^data_dir: .*$", f"data_dir: {into}", (node / "config.yml").read_text())
    config.write_text(text)
    done = run(PROGRAM, "node", "--config", config, check=False)
    assert done.returncode == 78, done.stderr
    assert "convert" in done.stderr
    done = convert(node, "embedded", "--from", data, "--into", into, "--json")
    assert json.loads(done.stdout)["databases"][0]["position"] == told
    assert {path.name for path in into.iterdir()} == {"dbs", "lock", "raft"}


def test_a_litefs_yml_becomes_a_configuration(tmp_path):
    """The output is a valid configuration of a node. Notes are printed separately."""
    file, made = tmp_path / "litefs.yml", tmp_path / "config.yml"
    file.write_text(
        "fuse: {dir: /data}\nexec: 'app --port 80'\n"
        "lease: {type: consul, hostname: ${WHO}, candidate: ${WHO == 'a'}, consul: {ttl: 5s}}\n"
    )
    done = run("env", "WHO=b", PROGRAM, "config", "import-litefs", file, "--cluster", "c")
    made.write_text(done.stdout)
    run(PROGRAM, "config", "check", made)
    shown = run(PROGRAM, "config", "show", made).stdout
    for line in (
        "engine: litefs",
        "  path: /data",
        "  ttl: 5s",
        "  name: b",
        "  candidate: false",
        "cluster: c",
    ):
        assert line in shown.splitlines(), shown
    for word in ("lease.consul.ttl: ", "members: "):
        assert f"litefs-py: {word}" in done.stderr
    file.write_text("fuse: {dirr: /data}\n")
    done = run(PROGRAM, "config", "import-litefs", file, check=False)
    assert done.returncode == 78 and 'did you mean "dir"' in done.stderr
