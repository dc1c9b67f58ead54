"""A node whose clock is ten minutes off gets a warning, and the cluster keeps working. Only the expiry of
certificates and tokens, and the time of the backup, depend on clocks."""

import os
import re
import shutil
import subprocess
import time
from contextlib import ExitStack

import pytest

from harness import LOG_SCHEMA, LONG, PROGRAM, Machine, Writer, taken_down, token, wait_for
from harness.applications import Program
from harness.backups import Target, back_up, backing_up
from harness.exit_codes import CONFIG, TRY_AGAIN, UNAVAILABLE
from harness.notifications import Inbox
from harness.witness import Witness, wait_until_vote_is_free

OFF = 600
# A certificate lasts 90 days.
ABSENCE = 200 * 86_400

# Shifts the wall clock of one program. A time namespace cannot do that, because it shifts only the other clocks.
# The static program of `make torture` ignores LD_PRELOAD, so no case of this file can have the marker `slow`.
SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/time.h>
#include <time.h>

static long off(void) { return atol(getenv("CLOCK_OFF")); }

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = (int (*)(clockid_t, struct timespec *)) dlsym(RTLD_NEXT, "clock_gettime");
    int done = real(clock, now);
    if (!done && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += off();
    return done;
}

int gettimeofday(struct timeval *now, void *zone) {
    struct timespec precise;
    (void) zone;
    int done = clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return done;
}

time_t time(time_t *told) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    if (told) *told = precise.tv_sec;
    return precise.tv_sec;
}
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    if not shutil.which("cc"):
        pytest.skip("there is no C compiler")
    directory = tmp_path_factory.mktemp("clock")
    (directory / "clock.c").write_text(SOURCE)
    command = ["cc", "-shared", "-fPIC", "-O1", "-o", directory / "clock.so", directory / "clock.c"]
    subprocess.run([*command, "-ldl"], check=True)
    return directory / "clock.so"


def moved(library, seconds):
    return {"LD_PRELOAD": str(library), "CLOCK_OFF": str(seconds)}


@pytest.fixture(params=[OFF, -OFF], ids=["ahead", "behind"])
def three(request, library, tmp_path):
    """Three nodes, of which the third has a wrong clock. The output of its `join` is kept."""
    made = [Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2", "n3")]
    with taken_down(made):
        first, second, third = made
        first.init().start()
        second.become_member(first)
        third.environment = moved(library, request.param)
        third.joined = third.become_member(first)
        yield made


def warned(node, of):
    """Returns the clock skew in seconds from the node's latest warning about it."""
    lines = [line for line in node.log().splitlines() if f'node="{of}"' in line and "clock" in line]
    return lines and abs(int(re.search(r"off_seconds=(\d+)", lines[-1])[1]) - OFF) < 30


def test_clock_skew_is_reported_and_the_cluster_keeps_working(three, library, tmp_path):
    first, second, third = three
    assert re.search(r"warning: .* clock .* differ by (59\d|60\d) s.*NTP", third.joined.stderr), (
        third.joined
    )
    wait_for(lambda: warned(first, "n3"), 20, "a warning of the leader that let it in")
    # A new leader compares the clocks as soon as it leads.
    second.ask_cli("switchover", "--to", "n2")
    wait_for(lambda: warned(second, "n3"), 20, "a warning of the next leader")
    assert not warned(second, "n1") and not warned(first, "n2")

    first.sql("app.db", *LOG_SCHEMA)
    for node in three:
        node.barrier()
    writers = [Writer(node.db("app.db"), node.name, tmp_path / f"w-{node.name}") for node in three]
    wait_for(lambda: all(len(writer.acknowledged()) > 20 for writer in writers), 30, "rows of all")
    # The node with the wrong clock can lead too. It then warns about the clocks of the others.
    third.ask_cli("switchover", "--to", "n3")
    wait_for(third.is_primary, 20, "n3 to lead")
    wait_for(lambda: warned(third, "n1") and warned(third, "n2"), 20, "its own warnings")
    now = time.time()
    wait_for(lambda: all(w.after(now) > 20 for w in writers), 30, "rows while it leads")
    for writer in writers:
        writer.stop()
        assert not writer.failures()
    rows = sum(len(writer.acknowledged()) for writer in writers)
    for node in three:
        node.barrier()
        assert node.sql("app.db", "SELECT n FROM counter") == [[rows]]
    # A node whose clock is too far ahead cannot verify the cluster, and its error mentions the clock.
    lost = Machine(tmp_path, "lost", PROGRAM)
    lost.environment = moved(library, 4 * ABSENCE)
    refused = lost.join(token(first), first)
    assert refused.returncode == UNAVAILABLE and "compare the clocks" in refused.stderr, refused
    # A token from the node with the wrong clock is valid on other nodes.
    fourth = Machine(tmp_path, "n4", PROGRAM)
    assert fourth.join(token(third), first, third).returncode == 0


def test_blocks_expire_neither_early_nor_late(library, tmp_path, monkeypatch):
    """Blocks expire by the leader's monotonic clock, whatever the wall clocks say. The leader's clock is ahead of the
    writer's at first, and behind it afterwards."""
    monkeypatch.setenv("LITEFS_PY_DEV_EXPIRY_MS", "6000")
    with taken_down([Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2")]) as (ahead, right):
        ahead.init().environment = moved(library, OFF)
        right.become_member(ahead.start())

        def blocks():
            return set(right.data.glob("blocks/*/0*"))

        with Program(right.mount) as program:
            program("write('closed', os.urandom(200_000))")
            (closed,) = blocks()
            program("write('open', content := os.urandom(200_000)); file = open('open', 'rb')")
            program("os.unlink('open'); os.unlink('closed'); write('last', os.urandom(200_000))")
            wait_for(lambda: not closed.exists(), 60, "the removal of the unused block")
            program("os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)")
            assert program("file.read() == content")

        def has_switched():
            right.ask_cli("switchover", "--to", "n2", check=False)
            return right.is_primary()

        wait_for(has_switched, 60, "the other leader")
        ahead.barrier()
        (ahead.mount / "last").unlink()
        wait_for(lambda: not blocks(), 60, "the removal of all blocks")


@pytest.mark.parametrize("three", [OFF], indirect=True)
def test_of_three_nodes_with_a_backup_only_the_one_with_the_wrong_clock_may_stop(three, tmp_path):
    """`can-stop` refuses a node if the clocks that would remain disagree, because the backup would then stop."""
    n1, n2, n3 = three
    n1.ask_cli("member", "can-stop", "n2", "--wait")
    with backing_up(three, Target.in_directory(tmp_path / "backup")):
        warning = "behind that of n3, so the backup would stop without n2"
        wait_for(lambda: warning in n1.ask_cli("status").stdout, LONG, "the warning")
        refused = n1.ask_cli("member", "can-stop", "n2", check=False)
        assert refused.returncode == TRY_AGAIN and warning in refused.stderr
        n1.ask_cli("member", "can-stop", "n3", "--wait")
        n3.stop()
        n2.sql("app.db", "CREATE TABLE t(x)")
        wait_for(lambda: back_up(n2, check=False).returncode == 0, LONG, "a backup")


def test_no_node_may_stop_while_the_backup_would_need_a_wrong_clock_of_the_witness(
    library, tmp_path
):
    """The witness's clock counts too, so `can-stop` refuses until it is set right."""
    n1, n2 = Machine(tmp_path, "n1"), Machine(tmp_path, "n2")
    late = ["env", *(f"{key}={value}" for key, value in moved(library, -OFF).items())]
    with Witness(tmp_path / "witness", PROGRAM, inside=late) as witness, taken_down([n1, n2]):
        n1.init().start()
        witness.add_to(n1)
        n2.become_member(n1)
        wait_until_vote_is_free([n1, n2])
        with backing_up([n1, n2], Target.in_directory(tmp_path / "backup")):
            warning = "so the backup would stop without n1\n    next: set the clocks (NTP)"
            wait_for(
                lambda: warning in n2.ask_cli("status", check=False).stdout, LONG, "the warning"
            )
            refused = n2.ask_cli("member", "can-stop", "n1", check=False)
            assert refused.returncode == TRY_AGAIN and "the clock of the witness" in refused.stderr
            with Inbox(n1) as inbox, inbox.incident("clocks_differ") as message:
                message()
                witness.stop()
                witness.inside = ()
                witness.start()

            witness.stop()
            witness.inside = []
            witness.start()
            n2.ask_cli("member", "can-stop", "n1", "--wait")
            n1.stop()
            n2.sql("app.db", "CREATE TABLE t(x)")
            wait_for(lambda: back_up(n2, check=False).returncode == 0, LONG, "a backup")


def certificate(machine):
    return (machine.directory / "tls" / "node.crt").read_text()


def start_later(library, machines):
    """Starts the machines after their certificates have expired, and waits until each has stored a new one."""
    expired = {machine: certificate(machine) for machine in machines}
    for machine in machines:
        machine.environment = moved(library, ABSENCE)
        machine.start(ready=False)
    for machine in machines:
        wait_for(machine.serves, 2 * LONG, f"{machine.name} to serve")
        machine.sql("app.db", f"INSERT INTO t VALUES ('{machine.name}')")
    wait_for(lambda: all(certificate(one) != expired[one] for one in machines), LONG, "renewals")


def form(machines):
    first, *others = machines
    first.init().start()
    for machine in others:
        machine.become_member(first)
    # The manual says to move it away, so the nodes have only the key in their state.
    (first.directory / "tls" / "ca.key").unlink()
    first.sql("app.db", "CREATE TABLE t(x)")
    for machine in machines:
        machine.barrier()


@pytest.mark.parametrize("count", [2, 3, 5])
def test_nodes_return_after_their_certificates_have_expired(library, tmp_path, count):
    """A node whose certificate has expired can still rejoin its cluster. All machines were off, and the last node
    returns to a cluster that runs. Two nodes have a witness."""
    machines = [Machine(tmp_path, f"n{number}") for number in range(1, count + 1)]
    *early, last = machines
    with ExitStack() as stack:
        witness = stack.enter_context(Witness(tmp_path / "witness", PROGRAM))
        stack.enter_context(taken_down(machines))
        form(machines)
        if count == 2:
            witness.add_to(last)
            wait_until_vote_is_free(machines)
        for machine in (*reversed(machines), witness):
            machine.stop()
        witness.inside = ["env", *map("=".join, moved(library, ABSENCE).items())]
        witness.start()
        start_later(library, early)
        start_later(library, [last])
        assert last.sql("app.db", "SELECT x FROM t") == [[one.name] for one in machines]


def test_a_node_that_was_removed_or_emptied_gets_no_new_certificate(library, tmp_path):
    """authenticated-access: only a member gets a new certificate. The advice in the log of the emptied node works."""
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2", "n3")]) as machines:
        form(machines)
        first, emptied, removed = machines
        removed.stop()
        first.ask_cli("member", "remove", "n3")
        first.ask_cli("member", "demote", "n2")
        wait_for(lambda: list(first.members()) == ["n1", "n2"], LONG, "the removal")
        wait_for(lambda: first.members()["n2"] == "learner", LONG, "the demotion")
        emptied.stop()
        first.stop()
        shutil.rmtree(emptied.data)
        start_later(library, [first])

        expired = certificate(removed)
        removed.environment = emptied.environment = first.environment
        assert removed.start(ready=False).ends() == CONFIG
        assert "was removed from the cluster" in removed.log()
        assert certificate(removed) == expired

        emptied.start(ready=False).wait_for_log("litefs-py member remove n2 on a member")
        emptied.stop()
        first.ask_cli("member", "remove", "n2")
        emptied.join(token(first), first, check=True, replace=True)
        emptied.start().barrier()
        assert emptied.sql("app.db", "SELECT x FROM t") == [["n1"]]


def test_a_clock_that_was_far_ahead_leaves_the_certificate_as_it_was(library, tmp_path):
    """Only the leader's clock decides how long a stored certificate lasts."""
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2")]) as machines:
        form(machines)
        wrong = machines[1]
        before = certificate(wrong)
        wrong.stop()
        wrong.environment = moved(library, ABSENCE)
        wrong.start(ready=False).wait_for_log("it shows an interim one")
        wrong.stop()
        wrong.environment = {}
        wrong.start().sql("app.db", "INSERT INTO t VALUES (1)")
        assert certificate(wrong) == before


def test_a_cluster_that_began_with_a_clock_far_ahead_works_with_the_right_time(library, tmp_path):
    """A certificate is valid from 1970, whatever its issuer's clock says. The second node has a certificate of that
    time, and no key of the CA yet."""
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2", "n3")]) as machines:
        first, second, third = machines
        first.environment = second.environment = moved(library, ABSENCE)
        first.init().start()
        second.join(token(first), first, check=True)
        first.stop()
        first.environment = second.environment = {}
        first.start()
        second.start().sql("app.db", "CREATE TABLE t(x)")
        third.become_member(first)
        third.barrier()
        assert third.sql("app.db", "SELECT count(*) FROM t") == [[0]]


def test_a_stored_certificate_that_has_not_begun_is_replaced(library, tmp_path):
    """A certificate that is not valid yet is treated like an expired one. OpenSSL dates a certificate from the time of
    its clock."""
    with taken_down([Machine(tmp_path, name) for name in ("n1", "n2")]) as machines:
        first, second = machines
        first.init().start()
        second.become_member(first)
        first.sql("app.db", "CREATE TABLE t(x)")
        second.barrier()
        second.stop()
        own, ca = second.directory / "tls" / "node.crt", first.directory / "tls"
        copy = ["openssl", "x509", "-copy_extensions", "copy"]
        request = subprocess.check_output(
            [*copy, "-x509toreq", "-in", own, "-key", own.with_suffix(".key")], text=True
        )
        early = subprocess.check_output(
            [*copy, "-req", "-CA", ca / "ca.crt", "-CAkey", ca / "ca.key", "-days", "90"],
            input=request,
            env=os.environ | moved(library, ABSENCE),
            text=True,
        )
        own.write_text(early)
        second.start().sql("app.db", "INSERT INTO t VALUES (1)")
        wait_for(lambda: certificate(second) != early, LONG, "the renewal")
