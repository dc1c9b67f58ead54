"""The mount over io_uring (Rules 128 and 129). The step `io-uring` also runs the tests of restarts and locks that way."""

import json
import os
import signal

import pytest

from harness import LONG, io_uring, wait_for
from harness.tiers import slow

CORES = sorted(os.sched_getaffinity(0))


@pytest.fixture(scope="module")
def shared_cluster(make_cluster, settings):
    with io_uring.offered() as is_offered:
        if not is_offered or len(CORES) != os.cpu_count():
            pytest.skip("FUSE over io_uring needs Linux 6.14, its setting, and all cores")
        cluster = make_cluster(nodes=1, settings=settings)
    return cluster


@pytest.fixture
def node(cluster):
    assert "io_uring=true" in cluster.nodes[0].log()
    return cluster.nodes[0]


def test_doctor_times_a_request(cluster, node):
    done = cluster.command("doctor", "--json", "--config", node.config, check=False)
    [check] = [one for one in json.loads(done.stdout) if one["name"] == "requests"]
    assert check["found"].endswith(" µs over io_uring")


@pytest.mark.parametrize("kills", [8, slow(200)])
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGUSR2])
def test_no_call_fails_or_hangs_when_the_daemon_ends(
    cluster, node, program_on, tmp_path, how, kills
):
    """Each core has programs that call all the time, and one that pauses, so that calls arrive at every moment."""
    programs = [(core, pause, program_on(node)) for core in CORES[:4] for pause in (0, 0, 0.0002)]
    for number, (core, pause, program) in enumerate(programs):
        program(f"write('f{number}', 'x'); os.sched_setaffinity(0, [{core}]); import time")
        program.begin(f"""
            count = os.open('{tmp_path}/{number}', os.O_WRONLY | os.O_CREAT)
            while not os.path.exists('{tmp_path}/stop'):
                assert os.stat('f{number}').st_size == 1 and os.statvfs('.') and read('f{number}') == 'x'
                os.write(count, b'.'); time.sleep({pause})""")

    def counts():
        paths = [tmp_path / str(number) for number in range(len(programs))]
        return [path.stat().st_size if path.exists() else 0 for path in paths]

    def all_go_on():
        before = counts()
        wait_for(lambda: all(map(int.__lt__, before, counts())), LONG, "a call of each program")

    for _ in range(kills):
        all_go_on()
        cluster.kill(node, how)
        cluster.restart(node)
    all_go_on()
    (tmp_path / "stop").touch()
    assert ["value" in program.finish() for _, _, program in programs] == [True] * len(programs)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_call_behind_many_waiting_ones_is_answered(cluster, node, program_on, is_killed):
    """They arrive on one core while the daemon is away, and no later call comes that could move the queue."""
    holder, waiting = program_on(node), program_on(node)
    holder("flock(lock := open('lock', 'w'), LOCK_EX)")
    waiting(
        f"os.sched_setaffinity(0, [{CORES[0]}]); files = [os.open('lock', os.O_RDONLY) for _ in range(200)]"
    )
    waiting("directory = os.open('.', os.O_RDONLY)")
    cluster.kill(node) if is_killed else cluster.pause(node)
    waiting("waiters = calls.Waiters('lock', 200, files)")
    waiting(
        "import threading; last = threading.Thread(target=os.fstatvfs, args=[directory]); last.start()"
    )
    cluster.restart(node) if is_killed else cluster.resume(node)
    waiting("last.join(30)")
    assert not waiting("last.is_alive()")
    holder("lock.close()")
    assert sorted(waiting("waiters.join()")) == list(range(200))
