"""After an error of `close`, `fsync` or `rename`, the change is never made."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from harness import LONG, Hung, wait_for
from harness.guards import LONG_LEASE
from harness.processes import TIMEOUT_FACTOR

CALLS = {"closed": "os.close(f)", "synced": "os.fsync(f)"}


def unpublished(node):
    return node.by_socket("/cluster")[1]["unpublished_files"]


def begin_without_a_quorum(cluster, programs, program_on):
    """Returns a program for each of CALLS, once the node has failed to publish what they have written."""
    a, *others = programs
    writers = {name: program_on(a.node) for name in CALLS}
    for name, writer in writers.items():
        # A test runner in the background may have inherited that SIGINT is ignored.
        writer("import signal; _ = signal.signal(signal.SIGINT, signal.default_int_handler)")
        writer(f"write('{name}', 'old'); f = os.open('{name}', os.O_WRONLY)")
    for other in others:
        cluster.pause(other.node)
    for name, writer in writers.items():
        writer.begin(f"os.write(f, b'new'); {CALLS[name]}")
    wait_for(lambda: len(unpublished(a.node)) == len(CALLS), LONG, "the failed attempts")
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


def test_ctrl_c_ends_a_close_and_an_fsync_that_wait(cluster, programs, program_on):
    """Python's handler runs only when the call has returned. Then it exits, and closes the synced file too."""
    for writer in begin_without_a_quorum(cluster, programs, program_on):
        writer.process.send_signal(signal.SIGINT)
        assert writer.process.wait(LONG * TIMEOUT_FACTOR) == -signal.SIGINT
    cluster.heal()


# How a program ends that leaves the closing of its output to the kernel. In the second case, any thread may do that.
EXITS = {
    "plain": "os._exit(0)",
    "threads": "[threading.Thread(target=signal.pause).start() for _ in range(8)]; os._exit(0)",
    "crash": "resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); os.abort()",
}


def test_an_exit_waits_for_a_quorum_unless_a_signal_has_caused_it(
    cluster, programs, directory, settle
):
    """Each program is started as by `program > FILE`."""
    a, *others = programs

    def start(name):
        code = (
            f"import os, resource, signal, threading; input(); os.write(1, b'all'); {EXITS[name]}"
        )
        script = 'exec > "$0"; echo >&2; exec "$1" -IS -c "$2"'
        command = ["sh", "-c", script, a.node.mount / directory / name, sys.executable, code]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
        stack.enter_context(process)
        stack.callback(cluster.heal)
        assert process.stderr.readline() == b"\n"
        return process

    with ExitStack() as stack:
        plain, threads, crash = processes = [start(name) for name in EXITS]
        for other in others:
            cluster.pause(other.node)
        for process in processes:
            process.stdin.write(b"\n")
            process.stdin.flush()
        assert crash.wait(LONG * TIMEOUT_FACTOR) == -signal.SIGABRT
        wait_for(lambda: len(unpublished(a.node)) == len(EXITS), LONG, "the failed attempts")
        for process in (plain, threads):
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.5)
        cluster.heal()
        assert [process.wait(LONG * TIMEOUT_FACTOR) for process in (plain, threads)] == [0, 0]
    settle()
    assert others[0]("read('plain'), read('threads')") == ["all", "all"]


def test_a_child_does_not_wait_for_the_lines_of_its_parent(cluster, programs):
    """It closes the inherited log at its `exec` or its exit. The parent's own `close` waits."""
    a, *others = programs
    a("import subprocess; log = open('log', 'ab', 0)")
    for other in others:
        cluster.pause(other.node)
    a("log.write(b'line')")
    assert a("[subprocess.call('true', stdout=out) for out in (None, log)]", LONG) == [0, 0]
    a.begin("log.close()")
    with pytest.raises(Hung):
        a.finish(deadline=0.5 / TIMEOUT_FACTOR)
    cluster.heal()
    assert a.finish() == {"value": None}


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
