"""Files on disks that are small, and of different sizes (Rule 52)."""

import re
import shutil
import sys

import pytest

from harness import PROGRAM, Machine, run, taken_down, wait_for
from harness.backups import TABLE
from harness.machine import leader_of

# Writes files until there is no room, and prints how many MiB these have.
FILL = """
import errno, itertools, os, sys
os.mkdir(sys.argv[1])
for number in itertools.count():
    try:
        with open(f"{sys.argv[1]}/{number}", "wb") as file:
            file.write(os.urandom(2 << 20))
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
        print(2 * number)
        break
"""


@pytest.fixture
def three(tmp_path):
    with taken_down([]) as made:
        for name, size in (("n1", "200m"), ("n2", "200m"), ("n3", "140m")):
            machine = Machine(tmp_path, name, PROGRAM)
            machine.data.mkdir()
            run("mount", "-t", "tmpfs", "-o", f"size={size}", "none", machine.data)
            made.append(machine)
            if name == "n1":
                machine.init().start()
            else:
                machine.become_member(made[0])
        yield made


def fill(node, folder):
    return int(run(sys.executable, "-c", FILL, node.mount / folder, deadline=180).stdout)


def test_files_stop_no_node_and_one_that_cannot_catch_up_says_why(three):
    first, second, small = three
    assert fill(first, "all") > 0
    assert "the disk of n3 has room for only" in first.log()
    for node in three:
        node.sql(f"{node.name}.db", TABLE)

    small.stop()
    wait_for(lambda: not all(one["reachable"] for one in first.ask("/members")[1]), 30)
    # The limit follows within two seconds.
    attempts = iter(range(1000))
    wait_for(lambda: fill(second, f"majority-{next(attempts)}") > 10, 60, "more room without n3")
    for node in (first, second):
        node.sql(f"{node.name}.db", "INSERT INTO t VALUES (1)")

    # The log that n3 lacks is purged, and its disk has no room for the files as a whole.
    first.sql("n1.db", "INSERT INTO t VALUES (x'00')")
    for _ in range(80):
        first.sql("n1.db", "UPDATE t SET x = randomblob(1000000) WHERE typeof(x) = 'blob'")
    (small.data / "ballast").write_bytes(bytes(shutil.disk_usage(small.data).free - (8 << 20)))

    small.start(ready=False)
    for node in (small, leader_of([first, second])):

        def reason(node=node):
            return re.search(
                r"n3 cannot catch up: .*needs \d+ MiB.*has \d+",
                node.ask_cli("status", check=False).stdout,
            )

        wait_for(reason, 60, f"the reason on {node}")
    assert "this node cannot catch up" in small.log()
    run("rm", "-r", first.mount / "all")
    run("mount", "-o", "remount,size=400m", small.data)
    wait_for(small.is_ready, 90, "n3 to catch up")
    assert not small.by_socket("/cluster")[1]["catch_up_failures"]
