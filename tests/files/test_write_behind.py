"""In the directory of a running application, changes are records in the log, and may be written behind."""

import pytest
from guarded import BEHIND, SHORT_LEASE, stop, tree_bytes, write_without_the_leader

from harness import LONG, wait_for
from harness.guards import LONG_LEASE
from harness.tiers import slow

MODES = pytest.mark.parametrize("mode", [[], BEHIND], ids=["default", "behind"])


@MODES
@pytest.mark.parametrize("seed", [1, slow(2), slow(3)])
def test_random_calls_leave_on_all_nodes_what_they_leave_on_a_disk(
    programs, program_in, guard_on, settle, tmp_path, mode, seed
):
    a, b, c = programs
    guard_on(a.node, *LONG_LEASE, *mode)
    plain = program_in(tmp_path)
    for turn in range(4):
        calls = f"calls.random_changes({seed * 10 + turn}, 150)"
        assert a(calls) == plain(calls)
        a("os.fsync(os.open('.', os.O_RDONLY))")
        settle()
        assert a("listing()") == b("listing()") == plain("listing()")
    assert a("listing(times=True)") == c("listing(times=True)")


def test_by_default_a_quorum_has_each_change_when_it_returns(cluster, programs, fail_over):
    a, b, _ = programs
    a("write('first', '')")
    a(f"write('new', 'x'); os.rename('new', 'f'); {stop(a)}")
    fail_over()
    assert b("read('f')") == "x"


def test_other_nodes_show_a_record_at_once(programs, guard_on):
    """Right after each write, `stat` on another node shows the new size."""
    a, b, _ = programs
    guard_on(a.node)
    there = b("os.getcwd()")
    assert a(f"""
        sizes = []
        for size in range(1, 60):
            write('f', 'x' * size); sizes.append(os.stat('{there}/f').st_size)
        sizes""") == list(range(1, 60))


def test_a_change_needs_no_quorum_but_the_next_one_waits(cluster, programs, guard_on):
    """With write-behind, a change returns without a quorum. Once it has waited for 100 ms, the next change and a sync
    fail."""
    a, b, c = programs
    guard_on(a.node, *LONG_LEASE, *BEHIND, "--keep-running")
    a("os.mkdir('first'); os.fsync(here := os.open('.', os.O_RDONLY))")
    a(f"{stop(b, c)}; write('f', 'x')")
    cluster.pause(b.node)
    cluster.pause(c.node)
    assert a.errno("import time; time.sleep(0.1); os.mkdir('later')") == "EIO"
    assert a.errno("os.fsync(here)") == "EIO"
    directory = a("os.path.basename(os.getcwd())")
    wait_for(
        lambda: directory in a.node.by_socket("/cluster")[1]["unpublished_files"], LONG, "a report"
    )
    cluster.resume(b.node)
    cluster.resume(c.node)
    wait_for(lambda: b("os.path.exists('f') and read('f')") == "x", LONG, "the file")


def test_a_change_reaches_the_others_without_any_call(programs, guard_on):
    a, b, _ = programs
    guard_on(a.node, *LONG_LEASE, *BEHIND)
    for name in ("first", "second"):
        a(f"os.mkdir('{name}')")
        wait_for(lambda name=name: b(f"os.path.isdir('{name}')"), LONG, name)


@pytest.mark.parametrize("options", [BEHIND])
@pytest.mark.parametrize(
    "barrier",
    [
        "db.execute('INSERT INTO t VALUES (1)')",
        "outside.execute('INSERT INTO t VALUES (1)')",
        "os.fsync(other)",
        "os.fsync(here)",
    ],
    ids=["commit", "commit-outside", "file", "directory"],
)
def test_a_barrier_waits_for_all_earlier_changes(directory, programs, fail_over, barrier):
    """The changes before a sync or a COMMIT survive a failover. The node is stopped long before it would send the
    changes by itself."""
    a, b, _ = programs
    a(f"""
        db, outside = [sqlite3.connect(name, isolation_level=None) for name in ('a.db', '../{directory}.db')]
        for one in (db, outside): one.executescript('PRAGMA journal_mode = wal; CREATE TABLE t(x)')
        write('old', 'x'); other = open('old'); here = os.open('.', os.O_RDONLY); os.fsync(here)""")
    a(f"""
        os.mkdir('d'); write('d/new', 'y'); os.rename('d/new', 'd/f'); os.chmod('d/f', 0o600); os.remove('old')
        {barrier}; {stop(a)}""")
    fail_over()
    assert b("read('d/f'), os.stat('d/f').st_mode & 0o777, os.path.exists('old')") == [
        "y", 0o600, False,
    ]  # fmt: skip


def test_a_killed_daemon_keeps_the_changes_that_only_it_had(cluster, goes_on, programs, guard_on):
    """A change is in its node's journal before its call returns, so the restarted daemon shows it and sends it."""
    a, b, _ = programs
    guard_on(a.node, *LONG_LEASE, *BEHIND, "--keep-running")
    a("os.mkdir('first'); os.fsync(os.open('.', os.O_RDONLY))")
    write_without_the_leader(cluster, programs, "write('f', 'x')")
    cluster.kill(a.node)
    cluster.restart(a.node)
    assert a("read('f')") == "x"
    wait_for(lambda: b("os.path.exists('f')"), LONG, "the file")


@pytest.mark.parametrize("options", [BEHIND])
def test_changes_whose_epoch_has_ended_are_set_aside(cluster, programs, fail_over, set_aside):
    """one-instance, nothing-discarded: a change that was uncommitted at a failover never takes effect. Its content goes
    to lost+found, and a later sync fails."""
    a, b, _ = programs
    a("write('f', 'old'); os.fsync(here := os.open('.', os.O_RDONLY))")
    write_without_the_leader(cluster, programs, "write('f', 'late'); reader = open('f')")
    fail_over()
    assert b("read('f')") == "old"
    cluster.resume(a.node)
    wait_for(lambda: set_aside(b, "f") == ["late"], LONG, "its copy")
    assert a.errno("os.fsync(here)") == "EIO"
    wait_for(lambda: a("read('f')") == "old", LONG, "the committed version, beside the reader")
    assert b("read('f')") == "old"


def test_a_planned_move_takes_all_changes_along(programs, guard_on):
    a, b, _ = programs
    guard = guard_on(a.node, *SHORT_LEASE, *BEHIND)
    a("for n in range(50): write(str(n), str(n))")
    guard.stop()
    guard_on(b.node, *SHORT_LEASE, *BEHIND)
    assert b("[read(str(n)) for n in range(50)]") == list(map(str, range(50)))


@pytest.mark.parametrize("place", ["in an application", "elsewhere"])
def test_scattered_writes_take_about_their_size(programs, guard_on, settle, place):
    """Small writes into a large file are stored as patches, and an open reader keeps its version."""
    a, b, _ = programs
    if place == "in an application":
        guard_on(a.node)
    earlier = set(a.node.data.glob("blocks/*/0*"))
    a("write('large', os.urandom(16 << 20))")

    def blocks():
        """Only those of this test."""
        return sum(path.stat().st_size for path in set(a.node.data.glob("blocks/*/0*")) - earlier)

    wait_for(lambda: blocks() >= 16 << 20, LONG, "the blocks")
    before = tree_bytes(a.node) + blocks()
    b("old = open('large', 'rb'); digest = calls.digest(open('large', 'rb').read())")
    a("""
        with open('large', 'r+b', 0) as file:
            for page in random.Random(1).sample(range(4096), 400):
                os.pwrite(file.fileno(), os.urandom(4096), page * 4096)""")
    assert tree_bytes(a.node) + blocks() - before < 2 * 400 * 4096
    settle()
    assert (
        b("calls.digest(open('large', 'rb').read())")
        == a("calls.digest(open('large', 'rb').read())")
        != b("digest")
    )
    assert b("calls.digest(old.read()) == digest")
