"""What is written to files that stay open."""

import re
import time

import pytest

from harness import wait_for
from harness.isolation import end_mount

# How a program writes "new" to the file `name` of three bytes, and what the file then holds.
WAYS = {
    "overwritten": ("os.write(os.open(name, os.O_WRONLY), b'new')", "new"),
    "truncated": ("os.write(os.open(name, os.O_WRONLY | os.O_TRUNC), b'n')", "n"),
    "emptied": ("os.open(name, os.O_WRONLY | os.O_TRUNC)", ""),
    "appended": ("os.write(os.open(name, os.O_WRONLY | os.O_APPEND), b'new')", "oldnew"),
    "restarted": ("os.write(os.open(name, os.O_WRONLY | os.O_TRUNC | os.O_APPEND), b'n')", "n"),
    "mapped": ("mapping = mmap.mmap(os.open(name, os.O_RDWR), 3); mapping[:] = b'new'", "new"),
}


def texts(program, names):
    return program(f"{{name: read(name) for name in {list(names)}}}")


def age_in_status(node):
    return node.by_socket("/cluster")[1]["unpublished_age_ms"]


def age_in_metrics(node):
    gauge = r"^\w+unpublished_age_seconds(?:\{.*\})? (\S+)$"
    return float(re.search(gauge, node.ask("/metrics")[1], re.M)[1])


def test_what_is_written_to_open_files_outlives_their_machine(cluster, programs, settle):
    """written-back: the program neither syncs nor closes."""
    a, b, c = programs
    a(f"for name in {list(WAYS)}: write(name, 'old')")
    for name, (code, _) in WAYS.items():
        a(f"name = '{name}'; {code}")
    expected = {name: text for name, (_, text) in WAYS.items()}
    wait_for(lambda: texts(b, WAYS) == expected, 10, "all that was written")
    # A page that was written back is clean, and the next store has to be noticed too.
    a("mapping[:] = b'two'")
    wait_for(lambda: b("read('mapped')") == "two", 10, "the second store")
    cluster.kill(a.node)
    end_mount(a.node.mount)
    settle()
    assert texts(c, WAYS) == expected | {"mapped": "two"}


def test_a_file_that_is_written_without_a_pause_is_published(programs, tmp_path):
    """written-back: later writes do not put off the writeback of earlier ones."""
    a, b, _ = programs
    a("f = open('recording', 'wb', 0)")
    b.node.barrier()
    a.begin(f"""
        import time
        while not os.path.exists('{tmp_path}/stop'): f.write(b'x'); time.sleep(0.01)""")
    try:
        wait_for(lambda: b("read('recording')"), 10, "the first writes")
    finally:
        (tmp_path / "stop").touch()
    assert a.finish() == {"value": None}


def test_a_file_that_is_written_and_closed_quickly_appears_whole(
    programs, settle, before_writeback
):
    """written-back: other nodes see neither the empty file nor its first half."""
    a, b, _ = programs

    def rewrite(name):
        # A shell closes a duplicate of the descriptor before its command writes.
        a(f"f = open('{name}', 'wb', 0); os.close(os.dup(f.fileno())); f.write(b'first half')")
        b.node.barrier()
        meanwhile = b(f"read('{name}')")
        a("f.write(b', second half'); f.close()")
        return meanwhile

    name, meanwhile = before_writeback(lambda name: a(f"write('{name}', 'old')"), rewrite)
    settle()
    assert (meanwhile, b(f"read('{name}')")) == ("old", "first half, second half")


@pytest.mark.parametrize("other", ["None", "open('queue', 'ab')", "open('queue', 'rb')"])
def test_the_close_of_a_file_that_was_only_emptied_waits_for_a_quorum(
    cluster, programs, settle, other
):
    """no-lost-ack: the machine is lost right after the close. The program may have the file open once more."""
    a, b, _ = programs
    a(f"write('queue', 'old'); other = {other}")
    a(f"open('queue', 'w').close(); pause_process({a.node.pid})")
    cluster.pause(a.node)
    settle()
    found = b("read('queue')")
    cluster.resume(a.node)
    assert found == ""


def test_status_and_metrics_show_the_age_of_the_oldest_unpublished_write(cluster, programs):
    """written-back: the age grows while there is no majority, and is 0 when all is published."""
    a, b, c = programs
    a("f = open('f', 'wb', 0)")
    wait_for(lambda: age_in_status(a.node) == age_in_metrics(a.node) == 0, 10, "no age")
    for other in (b, c):
        cluster.pause(other.node)
    began = time.monotonic()
    a("f.write(b'one')")
    wait_for(lambda: age_in_status(a.node) >= 500, 10, "an age")
    a("f.write(b' two')")
    assert 500 <= age_in_status(a.node) <= (time.monotonic() - began) * 1000 + 1
    assert 0.5 <= age_in_metrics(a.node) <= time.monotonic() - began + 0.001
    cluster.heal()
    wait_for(lambda: age_in_status(a.node) == age_in_metrics(a.node) == 0, 30, "the writeback")
    b.node.barrier()
    assert b("read('f')") == "one two"
