"""With --write-behind=all, a COMMIT that is not synced returns before a quorum has it."""

import json
import signal
import socket
import sqlite3
import sys
from contextlib import ExitStack, closing

import pytest
from guarded import ALL_BEHIND, BEHIND, SHORT_LEASE, commits, stop, write_without_the_leader

from harness import LONG, PROGRAM, ROOT, run, wait_for
from harness.applications import Program
from harness.guards import LONG_LEASE, Guard, status_of, wait_for_state
from harness.machine import Machine, taken_down
from harness.processes import free_port

PATIENT = [*LONG_LEASE, *ALL_BEHIND, "--keep-running"]
GRANTED_LOCKS = "litefs_py_write_locks_granted_total"
OPEN = """
    import threading
    def connect(name, synchronous='NORMAL'):
        db = sqlite3.connect(name, 60, isolation_level=None, check_same_thread=False)
        db.executescript(f'PRAGMA journal_mode = wal; PRAGMA synchronous = {synchronous}; CREATE TABLE IF NOT EXISTS t(x)')
        return db
    def insert(db, x=1): db.execute('INSERT INTO t VALUES (?)', [x])
    def rows(name='a.db'):
        db = sqlite3.connect(name, 60)
        try: return [x for x, in db.execute('SELECT x FROM t')]
        finally: db.close()
    def fails(call):
        try: call()
        except (sqlite3.OperationalError, OSError): return True
        return False
    def in_thread(call):
        thread = threading.Thread(target=call, daemon=True); thread.start(); return thread
    def sync(): os.fsync(os.open('.', os.O_RDONLY))"""


@pytest.fixture
def options():
    return ALL_BEHIND


@pytest.fixture
def programs(programs):
    for program in programs:
        program(OPEN)
    return programs


@pytest.fixture
def native_on(directory, tmp_path):
    """Starts programs with the native library."""
    library = run(PROGRAM, "native", "--to", tmp_path / "native.so").stdout.strip()

    def start(node):
        program = started.enter_context(Program(node.mount / directory, LD_PRELOAD=library))
        program(OPEN)
        return program

    with ExitStack() as started:
        yield start


def cli(node, *words):
    return run(PROGRAM, *words, "--config", node.config)


def until_overdue(node, path):
    """The node reports a change that has been pending for 2 s."""

    def is_reported():
        return path in node.by_socket("/cluster")[1]["unpublished_files"]

    wait_for(is_reported, LONG, f"a report of {path}")


def pause(cluster, *programs):
    for program in programs:
        cluster.pause(program.node)


def resume(cluster, *programs):
    for program in programs:
        cluster.resume(program.node)


def exported_rows(node, name, path, *options):
    cli(node, "export", *options, name, path)
    with closing(sqlite3.connect(path)) as copy:
        return [x for (x,) in copy.execute("SELECT x FROM t")]


def rows_set_aside(node, path):
    """Exports and drops the only copy."""
    (copy,) = json.loads(cli(node, "diverged", "list", "--json").stdout)
    cli(node, "diverged", "export", copy["id"], path)
    cli(node, "diverged", "drop", copy["id"])
    with closing(sqlite3.connect(path)) as database:
        return [x for (x,) in database.execute("SELECT x FROM t")]


def test_a_commit_needs_no_quorum_but_a_later_one_waits(
    cluster, directory, programs, guard_on, tmp_path
):
    """Without a quorum, a commit returns and is visible on its node, but no checkpoint or export takes it. Once it is
    overdue, the next commit waits."""
    a, b, c = programs
    guard_on(a.node, *PATIENT)
    a("db = connect('a.db'); insert(db, 1); sync()")
    a(f"{stop(b, c)}; insert(db, 2)")
    pause(cluster, b, c)
    assert a("db.execute('SELECT x FROM t').fetchall()") == [[1], [2]]
    assert a("db.execute('PRAGMA wal_checkpoint').fetchone()[0]") == 1
    assert exported_rows(a.node, f"{directory}/a.db", tmp_path / "copy", "--stale") == [1]
    until_overdue(a.node, f"{directory}/a.db")
    a("later = in_thread(lambda: insert(db, 3)); later.join(0.5)")
    assert a("later.is_alive()")
    resume(cluster, b, c)
    a("later.join()")
    b.node.barrier()
    assert b("rows()") == [1, 2, 3]


@pytest.mark.parametrize("mode", [[], BEHIND], ids=["default", "files"])
def test_no_other_mode_lets_a_commit_return_early(cluster, programs, guard_on, mode):
    a, b, c = programs
    guard_on(a.node, *LONG_LEASE, "--keep-running", *mode)
    a("db = connect('a.db'); insert(db, 1)")
    a(f"{stop(b, c)}; later = in_thread(lambda: insert(db, 2)); later.join(0.5)")
    pause(cluster, b, c)
    assert a("later.is_alive()")
    resume(cluster, b, c)
    a("later.join()")


@pytest.mark.parametrize("is_native", [False, True], ids=["plain", "native"])
def test_with_full_a_commit_waits_and_stays_invisible(
    cluster, directory, programs, guard_on, native_on, is_native
):
    """With `synchronous=FULL`, a COMMIT waits for the quorum, and other connections do not see it meanwhile."""
    reader, b, c = programs
    guard_on(reader.node, *PATIENT)
    a = native_on(reader.node) if is_native else reader
    a("db, other = connect('a.db', 'FULL'), connect('a.db'); insert(db, 1); insert(db, 2)")
    a(f"{stop(b, c)}; full = in_thread(lambda: insert(db, 3))")
    pause(cluster, b, c)
    until_overdue(reader.node, f"{directory}/a.db")
    assert a("full.is_alive() and other.execute('SELECT max(x) FROM t').fetchone()") == [2]
    resume(cluster, b, c)
    a("full.join()")
    assert reader("rows()") == [1, 2, 3]


def test_commits_share_entries_and_the_wal_is_reused(cluster, directory, programs, guard_on):
    a, b, _ = programs
    guard_on(a.node, *PATIENT)
    a("dbs = [connect(name) for name in ('a.db', 'b.db')]")
    before = commits(a.node)
    a("for n in range(5000): insert(dbs[n % 2], n)")
    a.node.barrier()
    assert commits(a.node) - before < 2500
    assert a("os.path.getsize('a.db-wal')") < 2000 * 4096
    b.node.barrier()
    assert b("rows('a.db') + rows('b.db')") == [*range(0, 5000, 2), *range(1, 5000, 2)]
    cli(a.node, "check")


@pytest.mark.parametrize(
    "later",
    [
        "sync()",
        "os.fsync(db_file)",
        "insert(full)",
        "insert(outside)",
        "insert(db, os.urandom(2 << 20))",
        "write('large', os.urandom(2 << 20))",
        "os.remove('closed.db')",
        "db.close()",
    ],
    ids=[
        "sync", "sync-of-the-file", "other-database", "outside", "large-commit", "large-file",
        "deletion", "last-close",
    ],
)  # fmt: skip
def test_what_waits_for_a_quorum_overtakes_no_commit(directory, programs, fail_over, later):
    """Once a later call that waits for a quorum has returned, the pending commit before it survives a failover."""
    a, b, _ = programs
    a(f"""
        db, full, outside = connect('a.db'), connect('b.db', 'FULL'), connect('../{directory}.db')
        connect('closed.db').close(); db_file = os.open('a.db', os.O_RDONLY); sync()""")
    a(f"insert(db, 7); {later}; {stop(a)}")
    fail_over()
    assert b("sqlite3.connect('a.db').execute('SELECT x FROM t').fetchone()") == [7]


def test_a_barrier_takes_the_pending_commits_to_a_quorum(programs, fail_over):
    """A barrier first waits for what is pending. Without the barriers, commits would share entries, and the last ones
    would be lost."""
    a, b, _ = programs
    a(f"""
        import http.client, json, socket
        db, api = connect('a.db'), http.client.HTTPConnection('localhost')
        api.sock = socket.socket(socket.AF_UNIX); api.sock.connect('{a.node.socket}'); sync()
        def index_after(x):
            insert(db, x); api.request('POST', '/barrier')
            return json.load(api.getresponse())['index']""")
    a(f"indexes = [index_after(x) for x in range(50)]; {stop(a)}")
    fail_over()
    indexes = a("indexes")
    assert indexes == sorted(set(indexes))
    assert b("rows()") == list(range(50))


def test_a_commit_and_the_changes_of_files_around_it_arrive_in_their_order(programs, guard_on):
    """Pending commits and changes of files form one ordered history. The rename is sent after 20 ms, when the next
    commit is often still pending."""
    a, b, _ = programs
    guard_on(a.node, *PATIENT)
    a("db = connect('a.db'); insert(db, 0); write('0', ''); sync()")
    a("""
        def steps():
            for n in range(1, 400): insert(db, n); os.rename(str(n - 1), str(n))
        writer = in_thread(steps)""")
    b.node.barrier()
    b("reader = sqlite3.connect('a.db')")
    while a("writer.is_alive()"):
        named = b("max(int(name) for name in os.listdir() + ['0'] if name.isdigit())")
        b.node.barrier()
        assert b("reader.execute('SELECT max(x) FROM t').fetchone()[0]") >= named


def test_commits_whose_epoch_has_ended_are_set_aside_and_undone(
    cluster, directory, programs, fail_over, tmp_path
):
    """nothing-discarded: after a failover, the old node undoes its pending commits, keeps a copy, and fences the
    writer."""
    a, b, _ = programs
    a("db, reader = connect('a.db'), connect('a.db'); insert(db, 1); sync()")
    write_without_the_leader(cluster, programs, "insert(db, 'x' * 9000); insert(db, 2)")
    fail_over()
    b("insert(connect('a.db'), 3); sync()")
    cluster.resume(a.node)
    shown = "reader.execute('SELECT x FROM t').fetchall()"
    wait_for(lambda: a(shown) == [[1], [3]], LONG, "the rows of the cluster")
    assert a("db.execute('PRAGMA busy_timeout = 0') and fails(lambda: insert(db))")
    assert rows_set_aside(a.node, tmp_path / "copy") == [1, "x" * 9000, 2]
    assert a("reader.execute('PRAGMA integrity_check').fetchone()") == ["ok"]
    cli(a.node, "check")


@pytest.mark.parametrize("is_sent", [False, True], ids=["unsent", "sent"])
def test_a_killed_daemon_keeps_its_pending_commits(
    cluster, goes_on, directory, programs, guard_on, is_sent
):
    """A restarted daemon commits each pending transaction exactly once, whether or not it had been sent."""
    a, b, c = programs
    guard_on(a.node, *PATIENT)
    a("dbs = [connect(name) for name in ('a.db', 'b.db')]; sync()")
    inserts = "insert(dbs[0], 1); insert(dbs[1], 2); write('f', 'x'); insert(dbs[0], 3)"
    if is_sent:
        a(f"{stop(b, c)}; {inserts}")
        pause(cluster, b, c)
        until_overdue(a.node, f"{directory}/a.db")
        cluster.kill(a.node)
        resume(cluster, b, c)
    else:
        write_without_the_leader(cluster, programs, inserts)
        cluster.kill(a.node)
    cluster.restart(a.node)
    a("insert(dbs[1], 4); sync()")
    b.node.barrier()
    assert b("rows('a.db'), rows('b.db'), read('f')") == [[1, 3], [2, 4], "x"]
    cli(a.node, "check")


@pytest.mark.parametrize("is_rebooted", [False, True], ids=["crash", "reboot"])
def test_a_daemon_that_has_lost_its_mount_keeps_a_prefix(tmp_path, is_rebooted):
    """A reboot takes the commit, so the removal after it must not arrive."""
    holder, other = machines = [Machine(tmp_path, name) for name in ("n1", "n2")]
    with taken_down(machines), ExitStack() as running:
        holder.init().start()
        other.become_member(holder)
        guard = Guard(holder, "web", *PATIENT, ports=(None, None), command=["sleep", "600"])
        running.callback(guard.stop)
        guard.start()
        wait_for_state(holder, "web", "running")
        with Program(guard.data) as a:
            a(OPEN)
            a("db = connect('a.db'); insert(db, 1); write('f', 'x'); sync()")
            a(f"pause_process({other.pid}); insert(db, 2); os.remove('f')")
            until_overdue(holder, "web/a.db")
            other.stop(signal.SIGKILL)
            holder.stop(signal.SIGKILL)
        if is_rebooted:
            (counters,) = holder.directory.glob("*.output-gate-*")
            counters.unlink()
        for machine in machines:
            machine.start(ready=False)
        wait_for(lambda: all(machine.serves() for machine in machines), 2 * LONG, "both nodes")
        wait_for(lambda: status_of(other, "web").get("grants", 0) > 1, 2 * LONG, "the next epoch")
        other.barrier()
        found = other.sql("web/a.db", "SELECT x FROM t"), (other.mount / "web/f").exists()
        assert found in [([[1], [2]], False), *[([[1]], True), ([[1], [2]], True)] * is_rebooted]
        if is_rebooted:
            assert rows_set_aside(holder, tmp_path / "copy") == [1, 2]


def test_a_planned_move_takes_all_commits_along(programs, guard_on):
    """Every commit that has returned on the old machine is on the new one after a planned move."""
    a, b, _ = programs
    guard = guard_on(a.node, *SHORT_LEASE, *ALL_BEHIND)
    a("""
        db, done = connect('a.db'), []
        db.execute('PRAGMA busy_timeout = 0')
        def fill():
            while not is_over and not fails(lambda: insert(db, len(done))): done.append(len(done))
        is_over = False; writer = in_thread(fill)""")
    wait_for(lambda: a("len(done)") > 200, LONG, "commits")
    guard.stop()
    guard_on(b.node, *SHORT_LEASE, *ALL_BEHIND)
    a("is_over = True; writer.join()")
    assert b("rows()") == a("done")


def test_programs_with_and_without_the_library_share_a_database(
    cluster, programs, guard_on, native_on
):
    """The WAL is restarted several times beneath a write lock that the library keeps."""
    a, b, _ = programs
    guard_on(a.node, *PATIENT)
    a("db = connect('a.db'); db.execute('CREATE TABLE log(x)'); insert(db, 0)")
    count = """
        db = connect('a.db'); db.execute('PRAGMA wal_autocheckpoint = %d')
        def count():
            for n in range(1200):
                db.execute('BEGIN IMMEDIATE'); db.execute('UPDATE t SET x = x + 1')
                db.execute('INSERT INTO log VALUES (?)', ['x' * 500])
                db.execute('ROLLBACK' if n %% 6 == 5 else 'COMMIT')
        writer = in_thread(count)"""
    writers = [a, native_on(a.node), native_on(a.node)]
    for writer, frames in zip(writers, (1000, 0, 100), strict=True):
        writer(count % frames)
    for writer in writers:
        wait_for(lambda writer=writer: not writer("writer.is_alive()"), 4 * LONG, "the writer")
    a.node.barrier()
    b.node.barrier()
    assert b("rows()") == [3000]
    cli(a.node, "check")


def test_the_library_keeps_the_write_lock_only_for_a_moment(programs, guard_on, native_on):
    """A barrier waits for the end of the hold, which no request of the program announces."""
    a, _, _ = programs
    guard_on(a.node, *PATIENT)
    native = native_on(a.node)
    native("db = connect('a.db')")

    def locks():
        lines = a.node.by_socket("/metrics")[1].splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(GRANTED_LOCKS))

    before = locks()
    native("for n in range(900): insert(db, n)")
    a.node.barrier()
    assert 0 < locks() - before < 800
    assert (
        a("db = connect('a.db'); db.execute('PRAGMA busy_timeout = 0'); insert(db); len(rows())")
        == 901
    )


@pytest.fixture
def serve_rows(cluster, directory):
    """Runs rows.py on the first follower, with the second one as its standby. Returns their guards."""

    def start(*options):
        started = []
        for node in cluster.followers():
            ports = free_port(), free_port()
            command = [sys.executable, ROOT / "tests/harness/rows.py", ports[1]]
            guard = Guard(node, directory, *options, ports=ports, command=command)
            guards.callback(guard.stop)
            started.append(guard.start())
            wait_for_state(node, directory, "running")
        wait_for(lambda: status_of(started[0].node, directory)["standbys"], LONG, "a standby")
        return started

    with ExitStack() as guards:
        yield start
        cluster.heal()
    cluster.leader().by_socket(f"/applications/{directory}", "DELETE")


def connect(guard):
    client = socket.create_connection(("127.0.0.1", guard.port), LONG)
    client.sendall(b"other")
    assert client.recv(9) == b"done\n"
    return client


@pytest.mark.parametrize(("change", "mode"), [("row", ALL_BEHIND), ("file", BEHIND)])
@pytest.mark.parametrize("through", [0, 1], ids=["own-machine", "other-machine"])
def test_the_gate_holds_an_answer_until_a_quorum_has_the_change(
    cluster, directory, serve_rows, change, mode, through
):
    """The client gets no answer before a quorum has the change. Without the leader, a change cannot be committed before
    an election."""
    guards = serve_rows(*LONG_LEASE, *mode)
    holder, leader = guards[0].node, cluster.leader()
    leader.paused = True
    with connect(guards[through]) as client:
        client.sendall(b"file")
        client.recv(9)
        client.sendall(f"{change} {leader.pid}".encode())
        assert client.recv(9) == b"done\n"
        assert holder.by_socket("/cluster")[1]["leader"] not in (None, leader.name)


@pytest.mark.parametrize("through", [0, 1], ids=["its guard", "another node"])
def test_each_answered_write_to_an_open_file_survives_the_machine(
    cluster, directory, serve_rows, through
):
    guards = serve_rows(*SHORT_LEASE, *ALL_BEHIND)
    first, second = (guard.node for guard in guards)
    with connect(guards[through]) as client:
        for word in [b"append", b"row", b"append", b"file", b"append"] * 10:
            client.sendall(word)
            assert client.recv(9) == b"done\n"
        cluster.pause(first)
    wait_for_state(second, directory, "running", 2 * LONG, node=second.name)
    content = run("cat", second.mount / directory / "log").stdout
    cluster.resume(first)
    assert content == "x" * 30


def test_the_gate_closes_a_connection_whose_change_is_lost(cluster, directory, serve_rows):
    """If a failover loses a pending commit, its client gets a reset instead of an answer, and the row is set aside."""
    first, second = serve_rows(*SHORT_LEASE, *ALL_BEHIND, "--keep-running")
    leader = cluster.leader()
    with connect(first) as client:
        client.sendall(f"row {leader.pid} {second.node.pid}".encode())
        until_overdue(first.node, f"{directory}/rows.db")
        cluster.pause(first.node)
        cluster.kill(leader)
        cluster.pause(second.node)
        cluster.resume(second.node)
        cluster.restart(leader)
        wait_for_state(second.node, directory, "running", 2 * LONG, node=second.node.name)
        cluster.resume(first.node)
        with pytest.raises(ConnectionResetError):
            client.recv(9)
    assert second.node.sql(f"{directory}/rows.db", "SELECT count(*) FROM t") == [[0]]
    wait_for(lambda: json.loads(cli(first.node, "diverged", "list", "--json").stdout), LONG)
    assert len(rows_set_aside(first.node, first.node.directory / "lost-rows")) == 1


def test_status_says_that_an_application_waits_for_its_commits(cluster, programs, guard_on):
    a, b, c = programs
    guard_on(a.node, *LONG_LEASE, "--keep-running")
    a("""
        db, is_over = connect('a.db'), False
        def fill():
            while not is_over: insert(db)
        writer = in_thread(fill)""")
    pause(cluster, b, c)
    a("import time; time.sleep(6)")
    resume(cluster, b, c)
    wait_for(lambda: "waiting for commits" in cli(b.node, "status").stdout, LONG, "the note")
    a("is_over = True; writer.join()")
