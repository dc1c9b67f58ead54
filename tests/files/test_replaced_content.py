"""What small writes into large files cost, and for how long replaced content stays."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import pytest
from guarded import TREE

from harness import LONG, PROGRAM, Machine, run, taken_down, wait_for
from harness.backups import Target, back_up, backing_up, moment

MIB = 1 << 20


@pytest.fixture(scope="module", autouse=True)
def long_expiry():
    """Nothing expires by the clock, and no reader copies or renews what it needs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LITEFS_PY_DEV_EXPIRY_MS", str(24 * 3_600_000))
        yield


def blocks_of(node):
    return {path.name for path in node.data.glob("blocks/*/0*")}


def write_block(cluster, program, name):
    """Writes a file of one block, and returns the name of that block when all nodes have it."""

    def newest():
        return {max(blocks_of(node), default="") for node in cluster.nodes}

    before = max(newest())
    program(f"write({name!r}, os.urandom(100_000))")
    return wait_for(lambda: len(now := newest()) == 1 and max(now) > before and max(now), LONG)


def until_gone(cluster, block):
    wait_for(lambda: not any(block in blocks_of(node) for node in cluster.nodes), 60, "the removal")


def replace_a_block(cluster, program, name):
    """Returns when the nodes have looked at what was replaced before the call."""
    block = write_block(cluster, program, name)
    program(f"write({name!r}, 'replaced')")
    until_gone(cluster, block)


def test_replaced_content_stays_for_a_reader_on_another_node_and_no_longer(
    cluster, programs, settle
):
    a, b, _ = programs
    block = write_block(cluster, a, "f")
    # The reader's version names the block only beneath its patches.
    for offset in (0, 70_000, 5, 70_005):
        a(f"with open('f', 'r+b', 0) as f: os.pwrite(f.fileno(), b'patch', {offset})")
    digest = a("calls.digest(open('f', 'rb').read())")
    settle()
    b("reader = open('f', 'rb')")
    a("write('f', 'replaced')")
    replace_a_block(cluster, a, "later")
    assert all(block in blocks_of(node) for node in cluster.nodes)
    assert b("calls.digest(reader.read())") == digest
    b("reader.close()")
    until_gone(cluster, block)


def test_a_restore_point_stays_whole_when_its_content_has_gone(
    cluster, programs, directory, tmp_path
):
    a, target = programs[0], Target.in_directory(tmp_path / "backup")
    with backing_up(cluster.nodes, target):
        block = write_block(cluster, a, "f")
        a("with open('f', 'r+b', 0) as f: f.write(b'patch')")
        content = (a.directory / "f").read_bytes()
        back_up(a.node)
        then = moment()
        a("write('f', 'replaced')")
        until_gone(cluster, block)
        back_up(a.node)
    target.command("restore", directory, tmp_path / "copy", "--at", then)
    assert (tmp_path / "copy" / "f").read_bytes() == content


def test_an_export_of_the_tree_keeps_its_blocks(make_cluster, program_in, tmp_path):
    cluster = make_cluster({})
    node = cluster.leader()
    program = program_in(node.mount)
    # These are replaced before the export. Each shows by its removal that the nodes have made a round after it.
    earlier = {name: write_block(cluster, program, name) for name in ("one", "two")}
    for name in earlier:
        program(f"{name} = open({name!r}, 'rb')")
        cluster.followers()[0].barrier()
        (cluster.followers()[0].mount / name).write_text("replaced")
    replace_a_block(cluster, program, "three")
    write_block(cluster, program, "f")
    content = (node.mount / "f").read_bytes()
    cluster.command("export", TREE, tmp_path / "tree", "--config", node.config)
    program("write('f', 'replaced')")
    for name, block in earlier.items():
        program(f"{name}.close()")
        until_gone(cluster, block)
    cluster.command("unpack", tmp_path / "tree", tmp_path / "copy", "--config", node.config)
    assert (tmp_path / "copy" / "f").read_bytes() == content
    program.kill()
    cluster.stop()


def test_a_writer_is_slowed_down_while_a_member_that_is_down_keeps_the_disks_full(
    tmp_path, program_in
):
    disk_mib, room_mib = 600, 60
    machines = [Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2", "n3")]
    first, *_, last = machines
    with ExitStack() as stack:
        stack.enter_context(taken_down(machines))
        first.data.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={disk_mib}m", "none", first.data)
        first.init().start()
        for machine in machines[1:]:
            machine.become_member(first)
        # Without the last one, each block needs room on the first.
        last.stop()
        wait_for(lambda: list(first.data.glob("raft/**/spare-*[0-9]")), LONG, "the log's next file")
        free_bytes = (disk_mib * 640 // 2048 + room_mib) * MIB
        with (first.data / "ballast").open("wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(first.data).free - free_bytes)
        program = stack.enter_context(program_in(first.mount))
        # The second part is more than the room that is left.
        program.begin(f"""
            import time
            for _ in range(10): write('f', os.urandom(4 << 20))
            while not os.path.exists('{tmp_path}/go'): time.sleep(0.05)
            for _ in range(7): write('f', os.urandom(4 << 20))""")
        first.wait_for_log("writes to files are slowed down")
        (tmp_path / "go").touch()
        last.start()
        assert program.finish() == {"value": None}
        wait_for(lambda: all(len(blocks_of(one)) <= 1 for one in machines), 60, "the removal")


def bytes_written_by(node):
    counters = Path(f"/proc/{node.pid}/io").read_text().split()
    return int(counters[counters.index("wchar:") + 1])


def test_a_synced_write_costs_little_in_a_very_large_file(programs):
    """A piece has 64 KiB, and the ids of all pieces have 2 MiB. The median leaves out what the node does now and then."""
    a = programs[0]
    a("f = os.open('f', os.O_CREAT | os.O_RDWR); os.ftruncate(f, 16 << 30)")
    a("os.write(f, os.urandom(12 << 20))")
    a("for number in range(64): os.pwrite(f, b'x', number << 28)")
    a("os.fsync(f)")
    costs = []
    for number in range(11):
        before = bytes_written_by(a.node)
        a(f"os.pwrite(f, os.urandom(4096), {number} << 20); os.fsync(f)")
        costs.append(bytes_written_by(a.node) - before)
    a("os.close(f)")
    assert median(costs) < 100_000, costs


@pytest.mark.parametrize("is_killed", [True, False])
def test_the_draft_of_a_large_file_survives_its_daemon_after_several_versions(
    cluster, goes_on, programs, settle, is_killed
):
    a, b, _ = programs
    a("""
        model, f = bytearray(40 << 20), os.open('f', os.O_CREAT | os.O_RDWR)
        os.ftruncate(f, len(model))

        def put(at, size):
            model[at:at + size] = data = os.urandom(size)
            os.pwrite(f, data, at)

        for at in (0, 39 << 20, 0):
            put(at + 9, 70_000); os.fsync(f)
        # The hole becomes a piece of the draft again, and must not get back what it had before.
        calls.fallocate('f', 3, 0, 65536); model[:65536] = bytes(65536); os.fsync(f)
        put(1, 2); put(39 << 20, 5); put(65536 + 20, 7)""")
    if is_killed:
        cluster.kill(a.node)
    cluster.restart(a.node)
    a("put(5 << 20, 3); os.close(f)")
    settle()
    assert b("calls.digest(open('f', 'rb').read())") == a("calls.digest(model)")


def test_small_changes_of_every_kind_to_a_large_file(programs, settle):
    """A bytearray is the model. Most writes go into pieces that the draft has not copied."""
    a, b, _ = programs
    a("""
        chance = random.Random(3)
        model = bytearray(chance.randbytes(6 << 20)); write('f', model)
        f = os.open('f', os.O_RDWR | os.O_DIRECT)""")
    for _ in range(6):
        a("""
            for _ in range(60):
                at, kind = chance.randrange(len(model) - (1 << 20), len(model)), chance.random()
                size = chance.choice([1, 100, 4096, 4096, 9000, 140_000])
                if kind < 0.03:
                    os.ftruncate(f, at); os.ftruncate(f, len(model)); model[at:] = bytes(len(model) - at)
                elif kind < 0.1:
                    calls.fallocate('f', 3, at, size); model[at:at + size] = bytes(len(model[at:at + size]))
                elif kind < 0.2:
                    os.fsync(f)
                else:
                    model[at:at + size] = data = chance.randbytes(size); os.pwrite(f, data, at)
                assert os.pread(f, 200_000, at - 70_000) == model[at - 70_000:at + 130_000]
            os.fsync(f)""")
        settle()
        assert b("calls.digest(open('f', 'rb').read())") == a("calls.digest(model)")
    a("os.close(f)")
