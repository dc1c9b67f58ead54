"""`litefs-py import` and `export` on a running cluster, and their failures. The tests share one cluster, and each
creates its own files."""

import hashlib
import json
import os
import signal
import sqlite3
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness import LOG_SCHEMA, Client, die_with_parent, run, shell, wait_for
from harness.exit_codes import CANNOT_CREATE, DATA, IO, NO_INPUT, TRY_AGAIN, UNAVAILABLE
from harness.processes import TIMEOUT_FACTOR
from harness.tiers import slow

FILL = "INSERT INTO t(b) SELECT randomblob(3000) FROM pragma_function_list LIMIT 60"


def make(path, *statements, settings=()):
    """An SQLite file that nobody has open."""
    connection = sqlite3.connect(path, isolation_level=None)
    for statement in (
        *settings,
        "CREATE TABLE t(id INTEGER PRIMARY KEY, b)",
        *(statements or (FILL,)),
    ):
        connection.execute(statement)
    connection.close()
    return path


def count(path):
    """Counts the rows of a file, which must be intact."""
    connection = sqlite3.connect(f"file:{path}?immutable=1", uri=True)
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    (rows,) = connection.execute("SELECT count(*) FROM t").fetchone()
    connection.close()
    return rows


def refused(done, code, *words):
    assert done.returncode == code, done
    lines = done.stderr.strip().splitlines()
    assert len(lines) == 1, f"not one clear line: {done.stderr}"
    for word in words:
        assert word in lines[0], f"{word!r} is not in {lines[0]!r}"


def importing(cluster, path, name, node, check=True, deadline=60):
    where = ("--dir", cluster.directory, "--node", node.name)
    return cluster.command("import", path, name, *where, "--json", check=check, deadline=deadline)


def exporting(cluster, name, path, node, *more, check=True):
    where = ("--dir", cluster.directory, "--node", node.name)
    return cluster.command("export", name, path, *where, "--json", *more, check=check)


def spooled(node):
    return list((node.data / "imports").iterdir())


def api(node, method, path, body=None):
    """Sends a request through the Unix socket, as curl would."""
    return node.by_socket(path, method, body, timeout=70)


def begin(node, name, content):
    wanted = {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    return api(node, "POST", f"/databases/{name}/import", wanted)


@contextmanager
def small_disk(directory, size):
    """A small separate file system."""
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "none", directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", directory], check=True)


@pytest.mark.parametrize("where", [slow("leader"), "follower"])
def test_an_import_creates_the_database_on_all_nodes(cluster, db, tmp_path, where):
    """The database has an unusual page size and encoding, and is large enough to be staged. It ends up in WAL mode."""
    settings = ("PRAGMA page_size=8192", "PRAGMA encoding='UTF-16le'")
    path = make(
        tmp_path / "a.db", *[FILL] * 20, "INSERT INTO t VALUES (5000, 'ü')", settings=settings
    )
    node = cluster.leader() if where == "leader" else cluster.followers()[0]
    told = json.loads(importing(cluster, path, db, node).stdout)
    assert (told["database"], told["page_size"], told["journal"]) == (db, 8192, "wal")
    assert node.position(db) == told["position"], "there when the command returns"
    assert told["position"].startswith("0000000000000001/"), "one transaction"
    cluster.same(db)
    for other in cluster.nodes:
        with other.client(db) as client:
            assert client.one("PRAGMA journal_mode") == "wal"
            assert client.one("PRAGMA encoding") == "UTF-16le"
            assert client.one("SELECT b FROM t WHERE id = 5000") == "ü"
            assert client.one("SELECT count(*) FROM t") == 1201
    cluster.followers()[1].sql(db, "INSERT INTO t(b) VALUES ('after')")
    cluster.same(db)
    assert not any(spooled(node) for node in cluster.nodes)
    # The imported database survives a crash before any checkpoint.
    cluster.kill(node)
    cluster.restart(node)
    cluster.same(db)


def test_an_import_includes_the_wal(cluster, db, tmp_path):
    """The application was killed: its last transactions are in the WAL alone."""
    path = tmp_path / "a.db"
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA journal_mode=wal")
    connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, b)")
    connection.execute(FILL)
    # A copy of the files of an open connection is the same as what a SIGKILL leaves.
    for suffix in ("", "-wal"):
        (tmp_path / f"killed.db{suffix}").write_bytes(Path(f"{path}{suffix}").read_bytes())
    connection.close()
    importing(cluster, tmp_path / "killed.db", db, cluster.leader())
    cluster.same(db)
    assert cluster.followers()[0].sql(db, "SELECT count(*) FROM t") == [[60]]


def test_an_import_does_not_replace_an_existing_database(cluster, db, tmp_path):
    """Both the command and the HTTP API refuse it. Nothing changes, even if the conflict is detected late."""
    path = make(tmp_path / "a.db")
    importing(cluster, path, db, cluster.leader())
    position = cluster.settle(db)
    for node in cluster.nodes:
        refused(importing(cluster, path, db, node, check=False), CANNOT_CREATE, db, "exists")
        code, body = begin(node, db, path.read_bytes())
        assert code == 409 and "exists" in body["error"]
    assert cluster.settle(db) == position
    assert not any(spooled(node) for node in cluster.nodes)


def test_only_one_of_several_concurrent_creations_wins(cluster, db, tmp_path):
    """one-history: several imports and an application create the same name at once."""
    files = [make(tmp_path / f"{n}.db", *[FILL] * (n + 1)) for n in range(3)]
    results = {}

    def run(node, path):
        results[node.name] = importing(cluster, path, db, node, check=False).returncode

    threads = [
        threading.Thread(target=run, args=pair) for pair in zip(cluster.nodes, files, strict=True)
    ]
    for thread in threads:
        thread.start()
    made = shell(cluster.nodes[0].db(db), "CREATE TABLE mine(x)", check=False).returncode == 0
    for thread in threads:
        thread.join()
    cluster.same(db)
    codes = sorted(results.values())
    assert codes.count(0) <= 1 and set(codes) <= {0, CANNOT_CREATE, TRY_AGAIN}, results
    tables = {row[0] for row in cluster.nodes[1].sql(db, "SELECT name FROM sqlite_schema")}
    assert ("t" in tables) == (0 in codes) and ("mine" in tables) == made
    if 0 in codes:
        (winner,) = [name for name, code in results.items() if code == 0]
        rows = 60 * (int(winner[1:]))
        assert cluster.nodes[1].sql(db, "SELECT count(*) FROM t") == [[rows]]
    assert not any(spooled(node) for node in cluster.nodes)


@pytest.mark.parametrize("what", ["text", "empty", "rotten", "short", "journal", "gone"])
def test_an_invalid_database_is_not_imported(cluster, db, tmp_path, what):
    path = tmp_path / "a.db"
    code, word = DATA, "damaged"
    if what not in ("text", "empty", "gone"):
        make(path, *[FILL] * 3)
    match what:
        case "text":
            path.write_text("hello " * 1000)
            word = "no SQLite database"
        case "empty":
            path.write_bytes(b"")
            word = "empty"
        case "rotten":
            content = bytearray(path.read_bytes())
            content[9 * 4096 : 12 * 4096] = bytes(3 * 4096)
            path.write_bytes(content)
        case "short":
            os.truncate(path, path.stat().st_size - 5 * 4096)
        case "journal":
            (tmp_path / "a.db-journal").write_bytes(
                b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7" + bytes(600)
            )
            code, word = TRY_AGAIN, "not ended"
        case "gone":
            code, word = NO_INPUT, str(path)
    node = cluster.leader()
    refused(importing(cluster, path, db, node, check=False), code, word)
    assert node.position(db) is None and not spooled(node)


def test_a_file_that_changes_during_the_import_is_rejected(cluster, db, tmp_path):
    """The copy would otherwise mix the pages of two transactions."""
    path = make(tmp_path / "a.db", *[FILL] * 60)
    node = cluster.leader()
    cluster.pause(node)
    process = subprocess.Popen(
        [cluster.program, "import", path, db, "--dir", cluster.directory, "--node", node.name],
        stderr=subprocess.PIPE, text=True, preexec_fn=die_with_parent,
    )  # fmt: skip
    # It notes the state of the file before it opens it, and cannot finish while the node is paused.
    wait_for(lambda: has_open(process.pid, path), 20, "the import to open the file")
    sqlite3.connect(path, isolation_level=None).execute("UPDATE t SET b = 'other' WHERE id = 1")
    cluster.resume(node)
    assert process.wait(60) == TRY_AGAIN
    assert "written while it was read" in process.stderr.read()
    assert node.position(db) is None and not spooled(node)


def has_open(pid, path):
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if link.samefile(path):
                return True
    return False


def test_an_interrupted_upload_resumes(cluster, db, tmp_path):
    """The upload also resumes after a restart of the node. A wrong offset and different bytes are refused."""
    path = make(tmp_path / "a.db", *[FILL] * 20)
    content = path.read_bytes()
    node = cluster.followers()[0]
    code, begun = begin(node, db, content)
    assert (code, begun["received"]) == (200, 0)
    upload = f"/databases/{db}/import/{begun['upload']}"
    first = 1_000_001
    assert api(node, "PUT", f"{upload}?offset=0", content[:first])[1]["received"] == first
    for offset, piece in [(0, b"x"), (first + 1, b"x"), (first, content)]:
        code, body = api(node, "PUT", f"{upload}?offset={offset}", piece)
        assert code == 412 and str(first) in body["error"], body
    assert api(node, "POST", upload)[0] == 412, "not all of it is here"
    with pytest.raises(OSError):
        # This piece is too long, so the node does not read it to its end.
        api(node, "PUT", f"{upload}?offset={first}", bytes(64 << 20))
    cluster.kill(node)
    cluster.restart(node)
    code, again = begin(node, db, content)
    assert again == {"upload": begun["upload"], "received": first}
    # The command finds the upload too, and sends the rest.
    told = json.loads(importing(cluster, path, db, node).stdout)
    assert told["pages"] * told["page_size"] == len(content)
    cluster.same(db)
    # This upload is complete, but differs from what was announced.
    other = f"x-{db}"
    code, begun = begin(node, other, content)
    upload = f"/databases/{other}/import/{begun['upload']}"
    wrong = bytes([content[0] ^ 1]) + content[1:]
    assert api(node, "PUT", f"{upload}?offset=0", wrong)[0] == 200
    code, body = api(node, "POST", upload)
    assert code == 422 and "announced" in body["error"]
    assert node.position(other) is None and not spooled(node)


def test_an_import_reports_a_full_disk_and_resumes(cluster, db, tmp_path):
    """A full disk is reported both before and during the import."""
    path = make(tmp_path / "a.db", *[FILL] * 20)
    content = path.read_bytes()
    node = cluster.leader()
    with small_disk(node.data / "imports", "16m") as disk:
        huge = tmp_path / "huge.db"
        make(huge, *[FILL] * 40)
        refused(importing(cluster, huge, db, node, check=False), IO, "disk", "free some space")
        assert not spooled(node)
        _, begun = begin(node, db, content)
        upload = f"/databases/{db}/import/{begun['upload']}"
        assert api(node, "PUT", f"{upload}?offset=0", content[:1000])[0] == 200
        filler = disk / "filler"
        with open(filler, "wb", buffering=0) as file, pytest.raises(OSError):
            while True:
                file.write(bytes(1 << 16))
        code, body = api(node, "PUT", f"{upload}?offset=1000", content[1000:])
        assert code == 507 and "full" in body["error"], body
        filler.unlink()
        assert begin(node, db, content)[1]["received"] == 1000
        importing(cluster, path, db, node)
        cluster.same(db)


@pytest.mark.slow
def test_an_import_without_a_quorum_fails_in_time(cluster, db, tmp_path):
    """bounded-answer: no database appears, and the import can be finished when the other nodes are back."""
    path = make(tmp_path / "a.db", *[FILL] * 20)
    node = cluster.leader()
    for other in cluster.followers():
        cluster.kill(other)
    refused(importing(cluster, path, db, node, check=False, deadline=100), TRY_AGAIN, "try again")
    assert node.position(db) is None
    assert len(spooled(node)) == 1, "what was sent is kept"
    cluster.heal()
    importing(cluster, path, db, node)
    cluster.same(db)
    assert not spooled(node)


@pytest.mark.parametrize("who", ["itself", "leader", slow("follower")])
def test_an_import_is_atomic_when_its_node_is_killed(cluster, db, tmp_path, who):
    """Either the database is complete, or the command reports a failure. A second run then imports it."""
    path = make(tmp_path / "a.db", *[FILL] * 100)
    leader, node, third = cluster.leader(), *cluster.followers()
    victim = {"itself": node, "leader": leader, "follower": third}[who]
    process = subprocess.Popen(
        [cluster.program, "import", path, db, "--dir", cluster.directory, "--node", node.name],
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, preexec_fn=die_with_parent,
    )  # fmt: skip
    staged = [other.directory / "data" / "staged" for other in (node, victim)]
    wait_for(
        lambda: process.poll() is not None or all(any(directory.iterdir()) for directory in staged),
        30, "the file on its way",
    )  # fmt: skip
    cluster.kill(victim)
    code = process.wait(90)
    cluster.heal()
    if code:
        assert code in (UNAVAILABLE, TRY_AGAIN), process.stderr.read()
        again = importing(cluster, path, db, node, check=False)
        assert again.returncode in (0, CANNOT_CREATE), again
    cluster.same(db)
    assert node.sql(db, "SELECT count(*) FROM t") == [[6000]]


@pytest.mark.parametrize("fills", [40, slow(300)])
def test_a_large_import_does_not_block_other_commits(cluster, db, tmp_path, measured, fills):
    """The log does not wait for the file."""
    busy = f"busy-{db}"
    cluster.create(busy, *LOG_SCHEMA)
    path = make(tmp_path / "a.db", *[FILL] * fills)
    node = cluster.followers()[0]
    with cluster.writing(busy, *cluster.nodes, timeout=20 * TIMEOUT_FACTOR) as writers:
        importing(cluster, path, db, node, deadline=120)
    assert not any(writer.failures() for writer in writers)
    cluster.check_log(busy, writers)
    cluster.same(db)
    gap = max(writer.gap(0) for writer in writers)
    size = path.stat().st_size >> 20
    measured(f"import of {size} MiB beside three writers: their longest pause {gap * 1000:.0f} ms")


@pytest.mark.parametrize("where", ["leader", slow("follower")])
def test_an_export_is_consistent_and_blocks_no_writer(cluster, db, tmp_path, where):
    """The export is an intact database at one position, and leaves nothing behind."""
    cluster.create(db, *LOG_SCHEMA, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)", *[FILL] * 20)
    node = cluster.leader() if where == "leader" else cluster.followers()[0]
    with cluster.writing(db, *cluster.nodes) as writers:
        for number in range(3):
            before = {(w.who, k) for w in writers for k in w.acknowledged()} if number else set()
            node.barrier()
            path = tmp_path / f"{number}.db"
            told = json.loads(exporting(cluster, db, path, node).stdout)
            assert told["bytes"] == path.stat().st_size
            assert len(told["position"].split("/")) == 2
            assert count(path) == 1200
            copy = sqlite3.connect(path)
            rows = set(copy.execute("SELECT who, k FROM log"))
            assert copy.execute("SELECT n FROM counter").fetchone() == (len(rows),)
            assert before <= rows, "older than the barrier before it"
            copy.close()
    assert not any(writer.failures() for writer in writers)
    cluster.check_log(db, writers)
    # one-history: without writers, the export has the database's position, which identifies its bytes.
    position = cluster.settle(db)
    files = [tmp_path / f"at-rest-{other}.db" for other in cluster.nodes]
    for other, path in zip(cluster.nodes, files, strict=True):
        assert json.loads(exporting(cluster, db, path, other).stdout)["position"] == position
    assert len({path.read_bytes() for path in files}) == 1
    assert not list(tmp_path.glob("*.part"))


def test_a_node_that_may_be_behind_exports_only_on_request(cluster, db, tmp_path):
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)", "INSERT INTO t VALUES (1, 1)")
    node, path = cluster.followers()[0], tmp_path / "out.db"
    cluster.kill_all_but(node)
    assert node.by_socket(f"/databases/{db}/export?timeout=200ms")[0] == 503
    done = exporting(cluster, db, path, node, "--timeout", "200ms", check=False)
    refused(done, TRY_AGAIN, "may lack the latest commits", "--stale")
    assert not list(tmp_path.iterdir())
    exporting(cluster, db, path, node, "--stale")
    assert count(path) == 1


def test_an_export_waits_only_for_its_own_database(cluster, db, tmp_path):
    """With a rollback journal, a reader keeps the commits of other nodes waiting."""
    held, node = f"held-{db}", cluster.followers()[0]
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)")
    cluster.create(held, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)")
    with Client(node.db(held)) as reader:
        assert reader.run("PRAGMA journal_mode = delete") == [["delete"]]
        reader.run("BEGIN")
        reader.run("SELECT * FROM t")
        cluster.leader().sql(held, "INSERT INTO t VALUES (1, 1)")
        assert node.by_socket(f"/databases/{held}/export?timeout=200ms")[0] == 503
        exporting(cluster, db, tmp_path / "free.db", node)
    exporting(cluster, held, tmp_path / "held.db", node)
    assert count(tmp_path / "held.db") == 1


def test_export_and_import_again(cluster, db, tmp_path):
    """The copy has the same bytes under another name."""
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)", FILL)
    path = tmp_path / "out.db"
    exporting(cluster, db, path, cluster.followers()[0])
    copy = f"copy-{db}"
    told = json.loads(importing(cluster, path, copy, cluster.leader()).stdout)
    assert told["position"].split("/")[1] == cluster.settle(db).split("/")[1]
    assert cluster.leader().content(copy) == cluster.leader().content(db)


def test_an_export_overwrites_no_file_by_default(cluster, db, tmp_path):
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)", FILL)
    node = cluster.leader()
    path = tmp_path / "out.db"
    path.write_text("precious")
    refused(exporting(cluster, db, path, node, check=False), CANNOT_CREATE, "--force")
    assert path.read_text() == "precious"
    wal = tmp_path / "out.db-wal"
    wal.write_text("of another")
    refused(exporting(cluster, db, path, node, "--force", check=False), CANNOT_CREATE, str(wal))
    wal.unlink()
    exporting(cluster, db, path, node, "--force")
    assert count(path) == 60
    refused(
        exporting(cluster, "nowhere.db", tmp_path / "x", node, check=False), NO_INPUT, "nowhere.db"
    )
    refused(exporting(cluster, db, tmp_path / "no" / "x", node, check=False), CANNOT_CREATE, "no/x")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["out.db"]


def test_an_export_reports_a_full_disk(cluster, db, tmp_path):
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)", *[FILL] * 20)
    with small_disk(tmp_path / "disk", "1m") as disk:
        done = exporting(cluster, db, disk / "out.db", cluster.leader(), check=False)
        refused(done, IO, "out.db", "space")
        assert not list(disk.iterdir()), "half a file is left"


def test_an_interrupted_export_leaves_no_file(cluster, db, tmp_path):
    """This covers Ctrl-C and a node that dies. Neither the file nor a temporary file remains."""
    cluster.create(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, b)", *[FILL] * 300)
    for how in ("ctrl-c", "node"):
        node = cluster.followers()[0]
        process = subprocess.Popen(
            [
                cluster.program, "export", db, tmp_path / "out.db",
                "--dir", cluster.directory, "--node", node.name,
            ],
            stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
            preexec_fn=die_with_parent,
        )  # fmt: skip
        wait_for(
            lambda process=process: list(tmp_path.iterdir()) or process.poll() is not None,
            20, "its file",
        )  # fmt: skip
        cluster.pause(node)
        if how == "ctrl-c":
            process.send_signal(signal.SIGINT)
        else:
            cluster.kill(node)
        code = process.wait(30)
        if how == "ctrl-c":
            cluster.resume(node)
        else:
            node.paused = False
        cluster.heal()
        # The export may have finished a moment earlier.
        assert code in (0, UNAVAILABLE, TRY_AGAIN), process.stderr.read()
        left = {path.name for path in tmp_path.iterdir()}
        assert left == (set() if code else {"out.db"}), left
        if code == 0:
            assert count(tmp_path / "out.db") == 18_000
            (tmp_path / "out.db").unlink()


def test_a_name_that_was_imported_again_is_replayed_without_errors(cluster, tmp_path):
    """A killed node replays both the removed database and the one that replaced it."""
    many = ("INSERT INTO t(b) SELECT randomblob(1000000) FROM pragma_function_list LIMIT 12",)
    path = make(tmp_path / "many", *many)
    node = cluster.followers()[0]
    for _ in range(3):
        importing(cluster, path, "again.db", node)
        run("rm", node.db("again.db"))
    importing(cluster, path, "again.db", node)
    before = len(node.log())
    cluster.kill(node)
    cluster.restart(node)
    assert "deleted-" not in node.log()[before:]
