"""The mount over io_uring. The step `io-uring` also runs the tests of restarts and locks that way."""

import json
import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from harness import LONG, PROGRAM, io_uring, run, wait_for
from harness.tiers import slow

CORES = sorted(os.sched_getaffinity(0))


@pytest.fixture(scope="module")
def start(make_cluster):
    """Starts a cluster of one node while the kernel offers io_uring."""

    def start(**options):
        with io_uring.offered() as is_offered:
            if not is_offered or len(CORES) != os.cpu_count():
                pytest.skip("FUSE over io_uring needs Linux 6.14, its setting, and all cores")
            return make_cluster(nodes=1, **options)

    return start


@pytest.fixture(scope="module")
def shared_cluster(start, settings):
    return start(settings=settings)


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


def test_a_core_dump_leaves_out_the_memory_of_the_requests(cluster, node):
    """It would allocate all 17 GiB. The flag `dd` says that a mapping is left out (proc_pid_smaps(5))."""
    for _ in ("as it is", "inherited"):
        mappings = Path(f"/proc/{node.pid}/smaps").read_text()
        [flags] = re.findall(r"litefs-py-requests.*?VmFlags:(.*?)\n", mappings, re.S)
        assert "dd" in flags.split()
        cluster.restart(node)


# Other machines


@pytest.fixture
def cpuset():
    """A cpuset without the last core. It returns the file to which a process is added."""
    version_1, version_2 = Path("/sys/fs/cgroup/cpuset"), Path("/sys/fs/cgroup")
    parent = version_1 if version_1.exists() else version_2
    group = parent / f"litefs-py-test-{os.urandom(8).hex()}"
    try:
        try:
            group.mkdir()
            (group / "cpuset.cpus").write_text(",".join(map(str, CORES[:-1])) or "none")
            if parent == version_1:
                (group / "cpuset.mems").write_text((parent / "cpuset.mems").read_text())
        except OSError:
            pytest.skip("this machine cannot confine a process to some of its cores")
        yield group / "cgroup.procs"
    finally:
        wait_for(lambda: is_removed(group), LONG, "the end of the cpuset's processes")


def is_removed(group):
    with suppress(OSError):
        group.rmdir()
    return not group.exists()


@pytest.fixture
def start_confined(start, cpuset, tmp_path):
    """Starts a node of this test's own, behind some words of the shell. It stops before its cpuset is removed."""
    clusters = []

    def start_after(lines):
        program = tmp_path / "litefs-py"
        program.write_text(f'#!/bin/sh -e\n{lines} "{PROGRAM}" "$@"\n')
        program.chmod(0o755)
        clusters.append(start(program=program))
        return clusters[-1]

    yield start_after
    for cluster in clusters:
        cluster.stop()


def test_too_little_memory_for_the_last_ring_gives_dev_fuse(start_confined, tmp_path):
    """Each core has two rings. The error is injected, because only some kernels count them against RLIMIT_MEMLOCK."""
    failing = f"--trace=io_uring_setup --inject=io_uring_setup:error=ENOMEM:when={2 * len(CORES)}"
    cluster = start_confined(f"exec strace -D -f --seccomp-bpf -o {tmp_path}/trace {failing}")
    cluster.create("app.db", "CREATE TABLE t(x)")
    assert "io_uring is not available" in cluster.nodes[0].log()
    assert "io_uring=true" not in cluster.nodes[0].log()


def test_a_core_that_is_offline_causes_no_work(start_confined, cpuset, tmp_path):
    """The last core looks offline to the node: the kernel's list lacks it, and no thread can move there."""
    (tmp_path / "online").write_text(",".join(map(str, CORES[:-1])))
    hide = f'mount --bind {tmp_path}/online /sys/devices/system/cpu/online && exec "$@"'
    [node] = start_confined(f"echo $$ > {cpuset}\nexec unshare --mount sh -c '{hide}' -").nodes
    assert "io_uring=true" in node.log()

    def wakeups(core):
        for thread in Path(f"/proc/{node.pid}/task").iterdir():
            with suppress(OSError):
                status = (thread / "status").read_text()
                if status.startswith(f"Name:\tfuse-core-{core}\n"):
                    return int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", status, re.M)[1])
        raise AssertionError(f"core {core} has no thread")

    def sleeps_through_pings():
        offline, online = wakeups(CORES[-1]), wakeups(CORES[0])
        for _ in range(3):
            wait_for(lambda seen=online: wakeups(CORES[0]) > seen, LONG, "a ping")
            online = wakeups(CORES[0])
        return wakeups(CORES[-1]) == offline

    wait_for(sleeps_through_pings, LONG, "pings that leave the offline core's thread asleep")


def test_a_waiting_call_ends_after_a_restart_into_a_cpuset(start_confined, cpuset, program_in):
    """The next daemon cannot make a request on the call's core, so nothing would move its queue."""
    cluster = start_confined("exec")
    [node] = cluster.nodes
    caller = program_in(node.mount)
    caller(f"os.sched_setaffinity(0, [{CORES[-1]}]); directory = os.open('.', os.O_RDONLY)")
    cluster.kill(node)
    caller("from concurrent.futures import ThreadPoolExecutor, wait")
    caller("call = ThreadPoolExecutor().submit(os.fstatvfs, directory)")
    assert not caller("bool(wait([call], 0.2).done)")
    cpuset.write_text(str(cluster.dev.pid))
    cluster.restart(node)
    wait_for(lambda: caller("call.done()"), LONG, "the end of the call")
    assert f"the node cannot run on core {CORES[-1]}" in node.log()
    run("taskset", "--cpu-list", CORES[-1], "stat", "--file-system", node.mount)


def test_a_restart_with_a_narrower_affinity_keeps_the_mount(start_confined, program_in):
    """Unlike a cpuset, an affinity does not keep the threads of the queues from their cores."""
    cluster = start_confined("exec")
    [node] = cluster.nodes
    caller = program_in(node.mount)
    caller(f"os.sched_setaffinity(0, [{CORES[-1]}]); directory = os.open('.', os.O_RDONLY)")
    for thread in os.listdir(f"/proc/{cluster.dev.pid}/task"):
        os.sched_setaffinity(int(thread), CORES[:1])
    cluster.restart(node)
    assert os.sched_getaffinity(node.pid) == {CORES[0]}
    assert caller("os.fstatvfs(directory).f_bsize")
