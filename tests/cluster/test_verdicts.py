"""The answer to a COMMIT is true, because the COMMIT waits for its verdict."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness import LONG, Hung, Machine, SqlError, wait_for
from harness.applications import Client, Program
from harness.isolation import end_mount
from harness.machine import taken_down
from harness.processes import TIMEOUT_FACTOR

COUNT = "SELECT count(*) FROM t"
PAY = "INSERT INTO t VALUES (100)"
# Longer than any timeout that the daemon has for its own work.
OUTAGE_SECONDS = 17
WAITING = {
    "wal": ["PRAGMA journal_mode = wal"],
    "delete": ["PRAGMA journal_mode = delete"],
    "truncate": ["PRAGMA journal_mode = truncate", "PRAGMA synchronous = off"],
    "exclusive": ["PRAGMA journal_mode = wal", "PRAGMA locking_mode = exclusive"],
}


@pytest.fixture(scope="module")
def settings():
    return {"journal: wal": "journal: any"}


@pytest.fixture
def paying(cluster, db):
    """Returns a client that has a payment ready for its COMMIT, and the name of its database."""

    def begin(node, kind, *pragmas):
        name = f"{kind}-{db}"
        cluster.create(name, pragmas[0], "CREATE TABLE t(x)")
        client = clients.enter_context(node.client(name))
        for statement in (*pragmas, "BEGIN IMMEDIATE", PAY):
            client.run(statement)
        return client, name

    with ExitStack() as clients:
        yield begin
        cluster.heal()


def lose_quorum(cluster, node):
    for other in cluster.nodes:
        if other is not node:
            cluster.pause(other)


def commit_and_wait(client):
    client.start(sql="COMMIT", args=[])
    assert_waits(client, 0.5)


def assert_waits(client, seconds=0):
    with pytest.raises(Hung):
        client.finish(deadline=seconds / TIMEOUT_FACTOR)


def test_a_commit_waits_for_its_verdict_while_all_else_goes_on(cluster, db, paying):
    node = cluster.leader()
    cluster.create(db, "PRAGMA journal_mode = delete", "CREATE TABLE t(x)")
    payments = [paying(node, kind, *pragmas) for kind, pragmas in WAITING.items()]
    lose_quorum(cluster, node)
    for client, _ in payments:
        client.start(sql="COMMIT", args=[])
    assert_waits(payments[0][0], OUTAGE_SECONDS)
    # Each of these opens a new connection in the directory of the waiting ones.
    assert node.sql(f"wal-{db}", COUNT) == node.sql(db, COUNT) == [[0]]
    assert node.ask("/liveness")[0] == 200
    for client, _ in payments:
        assert_waits(client)
    cluster.heal()
    for client, name in payments:
        client.finish()
        client.close()
        cluster.same(name)
        assert cluster.followers()[0].sql(name, COUNT) == [[1]]


def test_a_commit_that_could_only_wait_in_an_unlink_fails_for_good(cluster, paying):
    """Without a sync, the first sign of this COMMIT locks the directory. So it is not proposed."""
    node = cluster.leader()
    client, name = paying(node, "unsynced", *WAITING["delete"], "PRAGMA synchronous = off")
    lose_quorum(cluster, node)
    with pytest.raises(SqlError):
        client.run("COMMIT")
    cluster.heal()
    node.sql(name, PAY)
    assert node.sql(name, COUNT) == [[1]]


def test_a_rollback_needs_no_quorum(cluster, paying):
    """SQLite syncs the database after it has played back the pages that did not fit into its cache."""
    node = cluster.leader()
    client, _ = paying(node, "spilled", *WAITING["delete"], "PRAGMA cache_size = 1")
    client.run("INSERT INTO t SELECT randomblob(3000) FROM pragma_function_list LIMIT 60")
    lose_quorum(cluster, node)
    client.run("ROLLBACK")
    assert client.one(COUNT) == 0


def test_only_a_fatal_signal_ends_a_commit_that_waits(cluster, paying):
    """bounded-answer. The kernel reports only the first signal to the daemon, which is a harmless one here."""
    node = cluster.leader()
    payments = [paying(node, kind, *pragmas) for kind, pragmas in WAITING.items()]
    lose_quorum(cluster, node)
    for client, _ in payments:
        commit_and_wait(client)
        # Python handles it.
        client.process.send_signal(signal.SIGINT)
    assert_waits(payments[0][0], 1)
    endings = [signal.SIGKILL, signal.SIGKILL, signal.SIGTERM, signal.SIGHUP]
    for (client, name), ending in zip(payments, endings, strict=True):
        assert_waits(client)
        client.process.send_signal(ending)
        assert client.process.wait(LONG * TIMEOUT_FACTOR) == -ending
        if "exclusive" not in name:
            assert node.sql(name, COUNT) == [[0]], "invisible-until-committed"
    cluster.heal()
    for _, name in payments:
        cluster.write(name, PAY)
        cluster.same(name)


def test_many_waiting_calls_of_a_program_with_many_threads_cost_little(cluster, db):
    """The daemon's reads are counted, because its processor time depends on the machine's load."""
    node, calls, threads, seconds = cluster.leader(), 20, 500, 3

    def reads():
        return int(Path(f"/proc/{node.pid}/io").read_text().split("syscr:")[1].split()[0])

    with Program(node.mount) as program:
        program(f"""
            import threading
            never = threading.Event()
            for _ in range({threads}): threading.Thread(target=never.wait, daemon=True).start()
            def pay(name):
                db = sqlite3.connect(name, {LONG * TIMEOUT_FACTOR}, isolation_level=None, check_same_thread=False)
                db.executescript('CREATE TABLE t(x); BEGIN IMMEDIATE; {PAY}')
                return db
            payments = [pay(f'{{number}}-{db}') for number in range({calls})]""")
        lose_quorum(cluster, node)
        program.begin("""
            waiting = [threading.Thread(target=db.commit) for db in payments]
            for call in threading.Thread.start, threading.Thread.join: list(map(call, waiting))
            [db.execute('SELECT count(*) FROM t').fetchone()[0] for db in payments]""")
        before = reads()
        assert_waits(program, seconds)
        cost = reads() - before
        cluster.heal()
        assert program.finish() == {"value": [1] * calls}
    # That is less than one look at each thread for each call, because a status takes several reads.
    assert cost < 2 * calls * threads


def test_a_commit_waits_through_a_restart_and_ends_with_a_stop(cluster, paying):
    node = cluster.leader()
    client, name = paying(node, "wal", *WAITING["wal"])
    lose_quorum(cluster, node)
    commit_and_wait(client)
    before = node.log().count("mounted")
    restarting = cluster.restarting(node)
    wait_for(lambda: node.log().count("mounted") > before, 60, "the next daemon")
    assert_waits(client, 0.5)
    for other in cluster.nodes:
        cluster.resume(other)
    client.finish()
    assert restarting.wait(60 * TIMEOUT_FACTOR) == 0
    cluster.has_restarted(node)
    assert client.one(COUNT) == 1

    client.run("BEGIN IMMEDIATE")
    client.run(PAY)
    lose_quorum(cluster, node)
    commit_and_wait(client)
    cluster.kill(node, signal.SIGTERM)
    end_mount(node.mount)
    with pytest.raises(SqlError):
        client.finish()
    cluster.heal()
    cluster.same(name)


def test_a_program_that_the_daemon_cannot_see_waits_and_can_be_killed(tmp_path):
    """The daemon has a PID namespace of its own, as in a container."""
    with taken_down([Machine(tmp_path, "n1"), Machine(tmp_path, "n2")]) as (node, other):
        node.init().start(inside=["unshare", "--pid", "--mount-proc", "--kill-child"])
        inside = ["nsenter", f"--target={node.pid}", "--mount"]
        with ExitStack() as stack:
            # `unshare` does not pass SIGTERM on.
            stack.callback(node.stop, signal.SIGKILL)
            other.become_member(node)
            killed, patient = [
                stack.enter_context(Client(node.db(name), inside=inside))
                for name in ("killed.db", "patient.db")
            ]
            for client in (killed, patient):
                for statement in (*WAITING["wal"], "CREATE TABLE t(x)", "BEGIN IMMEDIATE", PAY):
                    client.run(statement)
            other.stop()
            commit_and_wait(patient)
            commit_and_wait(killed)
            killed.process.kill()
            assert killed.process.wait(LONG * TIMEOUT_FACTOR) == -signal.SIGKILL
            assert_waits(patient, 1)
            other.start()
            patient.finish()
            assert patient.one(COUNT) == 1


def test_a_commit_that_is_not_recognised_fails_at_its_sync(cluster, db):
    """no-lost-ack: this writer ends its transaction with a checksum that the daemon does not expect."""
    cluster.create(db, *WAITING["wal"], "CREATE TABLE t(x)")
    node = cluster.leader()
    with node.client(db) as client, Program(node.mount) as writer:
        client.run(PAY)
        writer(f"""
            import fcntl, struct
            shm, wal, checkpointer = [os.open('{db}-' + name, os.O_RDWR) for name in ('shm', 'wal', 'wal')]
            fcntl.lockf(shm, fcntl.LOCK_EX, 1, 120)
            [last_frame] = struct.unpack('=I', os.pread(shm, 4, 16))
            salts, end = os.pread(wal, 8, 16), 32 + last_frame * (24 + 4096)
            def write_frame(at, pages):
                os.pwrite(wal, struct.pack('>II', 2, pages) + salts + bytes(8 + 4096), at)""")
        writer("write_frame(end, 0); os.fsync(wal)")
        writer("write_frame(end + 24 + 4096, 2); os.fsync(checkpointer)")
        assert writer.errno("os.fsync(wal)") == "EIO"
        writer("os.close(shm)")
        client.run(PAY)
        assert client.one(COUNT) == 2
    cluster.same(db)
