"""On disks that are small and of different sizes, file content is committed only while it fits."""

import os
import re
import shutil
import sys

import pytest

from harness import PROGRAM, Machine, run, taken_down, wait_for
from harness.backups import TABLE
from harness.machine import leader_of

# A disk of this size keeps a quarter as its reserve. That is well above what the log and the WAL take and give back
# from one moment to the next, as the reserve of a real disk is.
DISK_MIB = 600
RESERVE_MIB = DISK_MIB // 4
BLOCK_RESERVE_MIB = DISK_MIB * 640 // 2048

# Writes files until the directory has the given MiB or there is no room, and prints how many MiB it has. The files are so
# sparse that their content stays in the tree, as that of many small files does.
FILL = """
import errno, os, sys
directory, wanted = sys.argv[1], int(sys.argv[2])
os.makedirs(directory, exist_ok=True)
while (mib := 2 * len(os.listdir(directory))) < wanted:
    try:
        with open(f"{directory}/{mib}", "wb") as file:
            for offset in (3 << 20, 7 << 20):
                file.seek(offset)
                file.write(os.urandom(1 << 20))
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
        if os.path.exists(f"{directory}/{mib}"):
            os.remove(f"{directory}/{mib}")
        break
print(mib)
"""


@pytest.fixture
def three(tmp_path):
    with taken_down([]) as made:
        for name in ("n1", "n2", "n3"):
            machine = Machine(tmp_path, name, PROGRAM)
            machine.data.mkdir()
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "none", machine.data)
            made.append(machine)
            if name == "n1":
                machine.init().start()
            else:
                machine.become_member(made[0])
        yield made


def fill(node, mib):
    return int(run(sys.executable, "-c", FILL, node.mount / "all", mib, deadline=180).stdout)


def free_mib(node):
    return shutil.disk_usage(node.data).free >> 20


def leave_free(node, mib):
    with (node.data / "ballast").open("ab") as ballast:
        size = ballast.tell() + ((free_mib(node) - mib) << 20)
        ballast.truncate(size)
        os.posix_fallocate(ballast.fileno(), 0, size)


def test_files_leave_a_reserve_and_a_node_without_space_says_why(three):
    first, second, small = three
    # Nodes tell each other their room every two seconds, so the limit follows each change a little later.
    leave_free(small, RESERVE_MIB - 10)
    written = 0

    def is_refused():
        nonlocal written
        before, written = written, fill(first, written + 2)
        return written == before

    wait_for(is_refused, 30, "the limit of n3")
    first.wait_for_log("the disk of n3 has room for only")

    leave_free(small, RESERVE_MIB + 40)
    written = wait_for(lambda: (mib := fill(first, DISK_MIB)) > written and mib, 30, "more room")
    assert free_mib(small) > RESERVE_MIB // 2
    for node in three:
        node.sql(f"{node.name}.db", TABLE)

    # This is more than n3 could store.
    wanted = written + 2 * (max(0, free_mib(small) - RESERVE_MIB) // 2) + 30
    small.stop()
    wait_for(lambda: fill(second, wanted) == wanted, 60, "more room without n3")
    for node in (first, second):
        node.sql(f"{node.name}.db", "INSERT INTO t VALUES (1)")

    # The log that n3 lacks is purged, and its disk has no room for the files as a whole.
    first.sql("n1.db", "INSERT INTO t VALUES (x'00')")
    for _ in range(80):
        first.sql("n1.db", "UPDATE t SET x = randomblob(1000000) WHERE typeof(x) = 'blob'")
    leave_free(small, 8)

    small.start(ready=False)
    for node in (small, leader_of([first, second])):

        def reason(node=node):
            return re.search(
                r"n3 cannot catch up: .*needs \d+ MiB.*has \d+",
                node.ask_cli("status", check=False).stdout,
            )

        wait_for(reason, 60, f"the reason on {node}")
    small.wait_for_log("this node cannot catch up")
    run("rm", "-r", first.mount / "all")
    (small.data / "ballast").unlink()
    wait_for(small.is_ready, 90, "n3 to catch up")
    assert not small.by_socket("/cluster")[1]["catch_up_failures"]


def test_large_files_need_room_on_a_quorum_only(three, tmp_path):
    first, second, small = three
    source = tmp_path / "large"
    source.write_bytes(os.urandom(6 << 20))
    leave_free(small, BLOCK_RESERVE_MIB - 10)
    run("cp", source, first.mount / "large")
    small.barrier()
    run("cmp", source, small.mount / "large")
    assert not list(small.data.glob("blocks/*/0*"))

    def missing_bytes():
        return first.by_socket("/cluster")[1]["blocks"]["missing_bytes_by_member"]

    wait_for(lambda: missing_bytes() == {"n3": 6 << 20}, 30, "the report")
    leave_free(second, BLOCK_RESERVE_MIB - 10)
    source.write_bytes(os.urandom(1 << 20))
    assert "No space left" in run("cp", source, first.mount / "more", check=False).stderr
    small.sql("app.db", TABLE)
    for node in (second, small):
        (node.data / "ballast").unlink()
    wait_for(lambda: not missing_bytes(), 90, "three copies")
