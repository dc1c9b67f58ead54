"""After an error of `close`, `fsync` or `rename`, the change is never made (Rules 144 and 145)."""

import signal

import pytest

from harness import LONG, Hung, wait_for
from harness.guards import LONG_LEASE
from harness.processes import TIMEOUT_FACTOR

CALLS = {"closed": "os.close(f)", "synced": "os.fsync(f)"}


def begin_without_a_quorum(cluster, programs, program_on):
    """Returns a program for each of CALLS, once the node has failed to publish what they have written."""
    a, *others = programs
    writers = {name: program_on(a.node) for name in CALLS}
    for name, writer in writers.items():
        writer(f"write('{name}', 'old'); f = os.open('{name}', os.O_WRONLY)")
    for other in others:
        cluster.pause(other.node)
    for name, writer in writers.items():
        writer.begin(f"os.write(f, b'new'); {CALLS[name]}")
    wait_for(
        lambda: len(a.node.by_socket("/cluster")[1]["unpublished_files"]) == len(CALLS),
        LONG,
        "the failed attempts",
    )
    for writer in writers.values():
        with pytest.raises(Hung):
            writer.finish(deadline=0.5 / TIMEOUT_FACTOR)
    return list(writers.values())


def test_close_and_fsync_wait_for_a_quorum(cluster, programs, program_on, settle):
    a, b, _ = programs
    writers = begin_without_a_quorum(cluster, programs, program_on)
    assert a("sorted(os.listdir()), read('closed')") == [list(CALLS), "new"]
    cluster.heal()
    assert [writer.finish() for writer in writers] == [{"value": None}] * 2
    settle()
    assert b("read('closed'), read('synced')") == ["new", "new"]


def test_close_and_fsync_wait_through_a_restart(cluster, goes_on, programs, program_on, settle):
    a, b, c = programs
    writers = begin_without_a_quorum(cluster, programs, program_on)
    before = a.node.log().count("mounted")
    restarting = cluster.restarting(a.node)
    wait_for(lambda: a.node.log().count("mounted") > before, 60, "the next daemon")
    for other in (b, c):
        cluster.resume(other.node)
    assert [writer.finish() for writer in writers] == [{"value": None}] * 2
    assert restarting.wait(60 * TIMEOUT_FACTOR) == 0
    cluster.has_restarted(a.node)
    settle()
    assert b("read('closed'), read('synced')") == ["new", "new"]


def test_a_program_that_waits_for_a_quorum_can_be_killed(cluster, programs, program_on):
    """bounded-answer: after its fsync, the dying process also closes the file."""
    for writer in begin_without_a_quorum(cluster, programs, program_on):
        writer.process.terminate()
        assert writer.process.wait(LONG * TIMEOUT_FACTOR) == -signal.SIGTERM
    cluster.heal()


@pytest.mark.parametrize("is_guarded", [False, True], ids=["transaction", "record"])
def test_a_rename_has_happened_only_if_it_succeeds(
    cluster, programs, program_on, guard_on, settle, tmp_path, is_guarded
):
    """The quorum is lost while one rename follows another. It is also lost before a rename in another directory."""
    *others, leader = programs
    if is_guarded:
        guard_on(leader.node, *LONG_LEASE, "--keep-running")
    late = program_on(leader.node)
    leader("os.mkdir('busy'); os.mkdir('idle'); write('busy/0', ''); write('idle/before', '')")
    leader.begin(f"""
        import contextlib
        done = 0
        with contextlib.suppress(OSError):
            while not os.path.exists('{tmp_path}/stop'):
                os.rename(f'busy/{{done}}', f'busy/{{done + 1}}')
                done += 1
        done""")
    try:
        wait_for(lambda: late("os.listdir('busy')") != ["0"], LONG, "the first rename")
        for other in others:
            cluster.pause(other.node)
        wait_for(lambda: not leader.node.is_primary(), LONG, "the loss of the quorum")
        assert late.errno("os.rename('idle/before', 'idle/after')") == "EIO"
    finally:
        (tmp_path / "stop").touch()
    cluster.heal()
    done = leader.finish()["value"]
    # This follows whatever was still undecided.
    wait_for(lambda: not late.errno("os.mkdir('last')"), LONG, "another change")
    settle()
    assert others[0]("os.listdir('busy'), os.listdir('idle')") == [[str(done)], ["before"]]
