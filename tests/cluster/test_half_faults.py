"""do-no-harm, route-around: these tests show what a client sees of disks, mounts and links that are slow, hung or
full."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from harness import LOG_SCHEMA, LONG, PROGRAM, run, wait_for
from harness.faulty_disk import FaultyDisk
from harness.guards import application_name, check_counts, status_of
from harness.site import NAMES, Site
from harness.slow_links import distance, dropped_packets, slow_router
from harness.stuck_mount import stuck_mount
from harness.tiers import slow

# For the tests in which nothing may restart. Their faults last longer than this, and a busy machine's pauses do not.
LEASE_SECONDS = 8
LEASE = ["--lease", f"{LEASE_SECONDS}s"]


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"), PROGRAM, disk=FaultyDisk)
    try:
        yield site.start()
    finally:
        site.clear()


@pytest.fixture
def name(request):
    return application_name(request.node.name)


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.repair_disks()
    shared_site.heal()


def member(observer, machine):
    code, members = observer.ask("/members")
    return next(one for one in members if one["name"] == machine.name) if code == 200 else {}


def disk_of(observer, machine):
    return member(observer, machine).get("disk") or {"sync_ms": 0, "fault": None}


def count_elsewhere(site, sick, via):
    """Keeps the application writing until an instance on another machine has counted."""

    def counted():
        answer = site.get("/count", via.address, timeout=2)
        return "count" in answer and answer["node"] != sick.name and answer

    return wait_for(counted, LONG, f"a count on another machine than {sick}")


FAULTS = {
    "hung": (FaultyDisk.hang, "or more for a sync"),
    "slow": (lambda disk: disk.set_sync_seconds(1.5), "or more for a sync"),
    "full": (lambda disk: disk.fill(free_mib=20), "its disk has less than"),
}


@pytest.mark.parametrize(
    ("fault", "leads"), [("hung", True), slow("hung", False), ("slow", True), ("full", False)]
)
def test_the_application_and_the_leadership_leave_a_faulty_disk(site, name, fault, leads):
    sick, observer, _ = site.nodes
    site.lead(sick if leads else observer)
    before = site.run_application(name, sick, *LEASE * (fault == "full"))
    inject, cause = FAULTS[fault]
    inject(site.disks[sick])
    wait_for(lambda: cause in (disk_of(observer, sick)["fault"] or ""), LONG, "the cause")
    assert f"{sick.name} is unfit: its disk" in observer.ask_cli("status").stdout
    if fault == "hung":
        wait_for(lambda: sick.ask("/readiness")[0] == 503, LONG, "it not to be ready")
    after = count_elsewhere(site, sick, observer)
    wait_for(lambda: site.leading() not in (None, sick), LONG, "another leader")
    wait_for(lambda: sick.name not in status_of(observer, name)["standbys"], LONG, "no standby")

    site.disks[sick].repair()
    wait_for(lambda: sick.name in status_of(observer, name)["standbys"], LONG, "its return")
    answers = [before, after, site.answer("/count", host=sick.address)]
    check_counts(sick, name, answers)


def test_a_card_that_is_busy_with_other_work_keeps_the_application(site, name):
    """A disk that is only slow because another program keeps it busy has no fault, so the application does not move."""
    busy, observer, _ = site.nodes
    site.lead(busy)
    before = site.run_application(name, busy, *LEASE)
    epoch = status_of(observer, name)["epoch"]
    disk = site.disks[busy]
    disk.set_bytes_per_second(15e6)
    answers, syncs_ms = [before], []
    with ThreadPoolExecutor() as pool:
        options = ["if=/dev/zero", f"of={disk.ballast}", "bs=1M", "count=200", "conv=fsync"]
        written = pool.submit(run, "dd", *options, deadline=LONG)
        counted = pool.submit(site.answer, "/count", host=busy.address)

        def is_written():
            syncs_ms.append(disk_of(observer, busy)["sync_ms"])
            return written.done()

        wait_for(is_written, LONG, "the other work")
    assert max(syncs_ms) > 1000, "the disk would not have looked slow"
    answers += [counted.result(), site.answer("/count", host=busy.address)]
    assert status_of(observer, name)["epoch"] == epoch
    check_counts(busy, name, answers)


def test_a_nearly_full_disk_of_another_node_does_not_stop_small_files(site):
    """The disk is below the reserve of files, but has enough room to keep working."""
    sick, writer, _ = site.nodes
    site.disks[sick].fill(free_mib=80)
    wait_for(lambda: "has less than" in (disk_of(writer, sick)["fault"] or ""), LONG, "the cause")
    script = 'mkdir "$0" && for n in $(seq 50); do head -c 20000 /dev/urandom > "$0/$n"; done'
    run("sh", "-ec", script, writer.mount / "small")
    writer.barrier()
    assert sum(file.stat().st_size for file in (writer.mount / "small").iterdir()) == 50 * 20000


def test_the_application_leaves_a_mount_that_does_not_answer(site, name):
    sick, observer, _ = site.nodes
    site.lead(sick)
    before = site.run_application(name, sick)
    with stuck_mount(sick.daemon_pid()):
        after = count_elsewhere(site, sick, observer)
        unfit = f"{sick.name} is unfit: its mount does not answer"
        wait_for(lambda: unfit in observer.ask_cli("status").stdout, LONG, "the cause")
    site.wait_for_standbys(name)
    check_counts(sick, name, [before, after])


def test_a_mount_that_was_detached_comes_back(site, name):
    """The application's open files keep the old mount alive, but no path leads to it."""
    sick, observer, _ = site.nodes
    before = site.run_application(name, sick, *LEASE)
    run("umount", "--lazy", sick.mount)
    after = count_elsewhere(site, sick, observer)
    site.wait_for_standbys(name)
    site.wait_ready()
    assert "another program has ended the mount" in sick.log()
    check_counts(sick, name, [before, after])


def test_a_program_leaves_wal_mode_during_a_slow_checkpoint_of_the_daemon(site):
    """SQLite asks for that lock only once, whatever its busy timeout (sqlite3PagerCloseWal, pager.c)."""
    node = site.nodes[0]
    site.create("modes.db", "CREATE TABLE t(x)")
    site.disks[node].set_sync_seconds(0.1)
    with node.client("modes.db") as client:
        client.run("PRAGMA wal_autocheckpoint = 0")
        for _ in range(3):
            assert client.run("PRAGMA journal_mode = wal") == [["wal"]]
            # So many frames make the daemon start a checkpoint.
            client.run("INSERT INTO t VALUES (zeroblob(5000000))")
            assert client.run_once("PRAGMA journal_mode = delete") == [["delete"]]
    site.same("modes.db")


def test_a_node_whose_disk_hangs_keeps_no_write_lock(site):
    sick, leader, _ = site.nodes
    site.lead(leader)
    site.create("locked.db", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    with sick.client("locked.db") as client, ThreadPoolExecutor() as pool:
        client.run("BEGIN IMMEDIATE")
        client.run("INSERT INTO t VALUES ('sick')")
        site.disks[sick].hang()
        try:
            commit = pool.submit(client.run, "COMMIT")
            leader.sql("locked.db", "INSERT INTO t VALUES ('sound')", timeout=LONG)
            # The API answers, although it may not know the databases.
            assert sick.ask("/databases", timeout=LONG)[0] in (200, 503)
            for path in ("/cluster", "/metrics"):
                assert sick.ask(path, timeout=LONG)[0] == 200
        finally:
            site.disks[sick].repair()
        # It may have been committed before the lock was lost.
        commit.exception()
    site.same("locked.db")


@pytest.mark.parametrize("change", ["creation", slow("deletion")])
def test_a_node_answers_while_a_change_of_its_databases_waits_for_the_disk(site, tmp_path, change):
    """Only the directory of the databases hangs, so the node applies the log up to that change."""
    sick, leader, _ = site.nodes
    site.lead(leader)
    site.create(f"{change}.db", "CREATE TABLE t(x)")
    disk, databases = FaultyDisk(tmp_path / "disk"), sick.data / "dbs"
    sick.stop()
    run("cp", "-a", f"{databases}/.", disk.directory)
    run("rmdir", disk.directory / "lost+found")
    run("mount", "--bind", disk.directory, databases)
    try:
        sick.start()
        disk.hang()
        if change == "creation":
            leader.sql("another.db", "CREATE TABLE t(x)")
        else:
            run("rm", leader.db("deletion.db"))
        threads = Path(f"/proc/{sick.daemon_pid()}/task")
        wait_for(lambda: is_syncing(threads, databases), LONG, "the sync of the change")
        assert sick.ask("/history", timeout=LONG)[0] == 200
    finally:
        disk.repair()
        sick.stop()
        run("umount", databases)
        run("rsync", "-a", "--delete", f"{disk.directory}/", databases)
        disk.remove()
        sick.start()


def is_syncing(threads, directory):
    """Whether one of these threads waits in a call on a descriptor below the directory (proc_pid_syscall(5))."""
    for thread in threads.iterdir():
        with suppress(OSError, IndexError):
            descriptor = int((thread / "syscall").read_text().split()[1], 16)
            is_below = (thread / f"fd/{descriptor}").readlink().is_relative_to(directory)
            if is_below and ") D " in (thread / "stat").read_text():
                return True
    return False


def test_nothing_moves_when_all_disks_hang(site, name):
    # Otherwise the leadership could be following the application when the disks stop.
    holder = leader = site.leader()
    before = site.run_application(name, holder, *LEASE)

    def have_outlasted_the_lease():
        times_ms = [disk_of(leader, machine)["sync_ms"] for machine in site.nodes]
        return min(times_ms) > (LEASE_SECONDS + 1) * 1000

    for disk in site.disks.values():
        disk.hang()
    wait_for(have_outlasted_the_lease, LONG)
    assert leader.ask("/cluster", timeout=LONG)[1]["safety"]["level"] == "failing"
    site.repair_disks()
    assert site.answer("/count", host=holder.address)["pid"] == before["pid"]


def test_the_leadership_stays_when_the_disks_of_a_quorum_hang(site, name):
    """The application keeps running, because the leader does not hand over. The election could not end, and no grant
    would be renewed meanwhile."""
    third, (holder, leader) = site.leader(), site.followers()
    before = site.run_application(name, holder, *LEASE)
    site.lead(leader)
    for machine in (leader, third):
        site.disks[machine].hang()
    # The leader is unfit after 3 s, and a lease that ran out after that would have ended by now.
    wait_for(lambda: disk_of(holder, leader)["sync_ms"] > (LEASE_SECONDS + 5) * 1000, LONG)
    site.repair_disks()
    assert site.answer("/count", host=holder.address)["pid"] == before["pid"]


def test_a_distant_node_can_lead_and_complete_a_quorum(site, name):
    holder, near, far = site.nodes
    before = site.run_application(name, holder, *LEASE)
    with distance(site.network, far.name, round_trip_ms=300):
        wait_for(lambda: (member(near, far).get("round_trip_ms") or 0) >= 300, LONG, "the delay")
        assert f"{far.name}: a round trip takes" in near.ask_cli("doctor", check=False).stdout
        site.lead(far)
        with_far_leader = site.answer("/count", host=holder.address)
        assert with_far_leader["pid"] == before["pid"] and "count" in with_far_leader
        site.lead(holder)
        holder.power_off()
        after = count_elsewhere(site, holder, near)
        # The instance keeps its lock file, although its guard's reports are slow.
        again = site.answer("/count", host=near.address)
        assert "count" in again and "file" not in again, again
    check_counts(near, name, [before, with_far_leader, after, again])


@pytest.mark.slow
def test_a_copy_through_a_router_with_long_queues_restarts_nothing(site, name, tmp_path):
    holder, leader, _ = site.nodes
    site.lead(leader)
    before = site.run_application(name, holder, *LEASE)
    source = tmp_path / "video"
    source.write_bytes(os.urandom(24 << 20))
    with slow_router(site.network, NAMES, mbit=20, queue_ms=300):
        run("cp", source, leader.mount / "video", deadline=4 * LONG)
    assert site.answer("/count", host=holder.address)["pid"] == before["pid"]
    holder.barrier()
    run("cmp", source, holder.mount / "video")
    run("rm", holder.mount / "video")


def test_a_large_transaction_on_a_slow_link_holds_up_no_other_database(site):
    """The transfer takes longer than a commit may wait."""
    leader = site.leader()
    site.create("large.db", "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    site.create("small.db", "PRAGMA journal_mode = wal", *LOG_SCHEMA)
    with (
        leader.changed(write={"commit_timeout": "5s"}),
        slow_router(site.network, NAMES, mbit=20, queue_ms=300),
        site.writing("small.db", leader, pause=0.2) as writers,
    ):
        leader.sql("large.db", "INSERT INTO t VALUES (randomblob(18e6))", deadline=4 * LONG)
        # Bulk data yields before the queue is full.
        assert [dropped_packets(site.network, name) for name in NAMES] == [0, 0, 0]
    assert writers[0].failures() == []
    site.same("large.db")
