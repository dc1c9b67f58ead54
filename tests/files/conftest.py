"""Tests of directories and ordinary files on the mount. They need what those in tests/cluster need."""

import itertools
import time
import zlib
from contextlib import ExitStack
from pathlib import Path

import pytest
from guarded import SHORT_LEASE

from harness import LONG, run, wait_for
from harness.applications import Program
from harness.fixtures import (  # noqa: F401
    SCALED_UNLINK_TIMEOUT,
    cluster,
    make_cluster,
    pytest_collection_modifyitems,
    shared_cluster,
)
from harness.guards import LONG_LEASE, Guard, status_of, wait_for_state


@pytest.fixture(scope="module")
def settings():
    return SCALED_UNLINK_TIMEOUT


@pytest.fixture(scope="module")
def short_lease_cluster(make_cluster, settings):  # noqa: F811
    """Its nodes have a lease of 3 s, so the others end their locks after 4 s. They cannot kill a program that has called
    `calls.become_unkillable`, which then shows what a lost lock forbids."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LITEFS_PY_DEV_LEASE_MS", "3000")
        return make_cluster(settings=settings, inside=["setpriv", "--bounding-set=-kill"])


@pytest.fixture
def settle(cluster):  # noqa: F811
    """Waits until all running nodes show all that was committed."""
    return lambda: [node.barrier() for node in cluster.running()]


@pytest.fixture
def directory(cluster, settle, request):  # noqa: F811
    """The name of a directory on the mount, of this test's own."""
    name = f"test-{zlib.crc32(request.node.name.encode()):08x}"
    run("mkdir", cluster.leader().mount / name)
    settle()
    return name


@pytest.fixture
def program_in():
    """Starts programs that have file_calls.py as `calls`."""

    def start(directory):
        program = programs.enter_context(Program(directory, PYTHONPATH=str(Path(__file__).parent)))
        program("import file_calls as calls")
        return program

    with ExitStack() as programs:
        yield start


@pytest.fixture
def program_on(directory, program_in):
    def start(node):
        program = program_in(node.mount / directory)
        program.node = node
        return program

    return start


@pytest.fixture
def programs(cluster, program_on):  # noqa: F811
    """One program on each node. The leader's is the last."""
    return [program_on(node) for node in [*cluster.followers(), cluster.leader()]]


@pytest.fixture
def guard_on(cluster, directory):  # noqa: F811
    """Starts the guards of an idle application in the test's directory. The first one gets the grant."""

    def start(node, *options):
        command = ["sleep", "600"]
        guard = Guard(
            node, directory, *(options or LONG_LEASE), ports=(None, None), command=command
        )
        guards.callback(guard.stop)
        guard.start()
        wait_for_state(node, directory, "running")
        return guard

    with ExitStack() as guards:
        yield start
        cluster.heal()
    cluster.leader().by_socket(f"/applications/{directory}", "DELETE")


@pytest.fixture
def options():
    """Further options of the guards of `fail_over`."""
    return []


@pytest.fixture
def fail_over(cluster, directory, guard_on, programs, options):  # noqa: F811
    """Gives the first program's node the grant. The returned function pauses that node until the second one has it."""
    a, b, _ = programs
    guard_on(a.node, *SHORT_LEASE, *options)
    guard_on(b.node, *SHORT_LEASE, *options)
    wait_for(lambda: status_of(a.node, directory)["standbys"], LONG, "a standby")
    wait_for_state(a.node, directory, "running", node=a.node.name)

    def pause():
        cluster.pause(a.node)
        wait_for_state(b.node, directory, "running", node=b.node.name)

    return pause


@pytest.fixture
def set_aside(directory):
    """Returns the texts that lost+found has of a path in the test's directory, as a program sees them."""

    def texts(program, path):
        path = Path("../lost+found", directory, path)
        pattern = path.with_name(f"{'[0-9a-f]' * 16}-{path.name}")
        return program(f"import glob; sorted(map(read, glob.glob('{pattern}')))")

    return texts


@pytest.fixture
def before_writeback(settle):
    """Arranges what has to happen within a second, because a file that stays open for longer may be published.

    `prepare` and then `steps` get the name of a new file. If the machine was too slow, the result says nothing, and they
    get another name. The name and the result of the steps that were in time are returned, and are judged only once."""

    def arrange(prepare, steps):
        names = (f"file-{number}" for number in itertools.count())

        def in_time():
            prepare(name := next(names))
            settle()
            began = time.monotonic()
            result = steps(name)
            return time.monotonic() - began < 1 and (name, result)

        return wait_for(in_time, LONG, "steps that take less than a second")

    return arrange


@pytest.fixture(scope="session")
def samples(tmp_path_factory):
    """A plain directory with small files to copy. Each database has a table `t`, and the writer of two was killed."""
    path = tmp_path_factory.mktemp("samples")
    with Program(path) as writer:
        writer("""
            def database(name, mode, rows, more=''):
                db = sqlite3.connect(name, isolation_level=None)
                db.executescript(f'PRAGMA journal_mode = {mode}; CREATE TABLE t(x)')
                db.executescript("INSERT INTO t VALUES (printf('%.1500c', 'x'));" * rows + more)
                return db

            database('rollback', 'delete', 5).close()
            database('wal', 'wal', 6).close()
            killed = database('killed', 'wal', 7, 'PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO t SELECT x FROM t')
            hot = database('hot', 'delete', 30, 'PRAGMA cache_size = 1; BEGIN; UPDATE t SET x = upper(x)')
            with open('rollback', 'rb') as file: sound = file.read()
            write('damaged', sound[:4096] + b'?' * (len(sound) - 4096))
            write('cut', sound[:9000])
            # The header counts one more page, which nothing uses. That is all that quick_check remarks on.
            write('unused-page', sound[:28] + (len(sound) // 4096 + 1).to_bytes(4, 'big') + sound[32:] + bytes(4096))
            write('text', 'This is no database. ' * 50)
            write('empty', '')""")
    return path


@pytest.fixture
def goes_on(cluster):  # noqa: F811
    if "passthrough=true" not in cluster.nodes[0].log():
        pytest.skip("without FUSE passthrough, a mount ends with its daemon")
