"""The nodes of each release, as they were on disk when they were killed, are opened by the program under test:
configuration, certificates, logs, databases and files. Their backups are restored. tests/released/record.py made them."""

import json
import signal

import backups
import deployed
import nodes
import pair
import pytest
import unfinished
import unraised
from releases import RELEASED, read

from harness import wait_for
from harness.places import three_places
from harness.witness import wait_until_vote_is_free

RELEASES = sorted(RELEASED.glob("*/nodes.tar.xz"))
BACKUPS = sorted(RELEASED.glob("*/backups.tar.xz"))
PAIRS = sorted(RELEASED.glob("*/pair.tar.xz"))
FLAT = sorted(RELEASED.glob("*/flat.tar.xz"))
UNFINISHED = sorted(RELEASED.glob("*/unfinished.tar.xz"))
DEPLOYED = sorted(RELEASED.glob("*/deployed.tar.xz"))
UNRAISED = sorted(RELEASED.glob("*/unraised.tar.xz"))
APPROVALS = "var/lib/litefs-py/approvals.json"
WRITE = "INSERT INTO t(word) VALUES ('written by {}')"


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    with three_places(tmp_path_factory.mktemp("released")) as places:
        yield places


def check_shown(places, expected):
    for name, place in places.items():
        told = nodes.told(place)
        for what, value in expected[name].items():
            assert told[what] == value, f"{what} on {name}"


def check_new_writes(places, databases):
    """Each node writes to each database, and all are killed and started again. Returns what they show."""
    for name, place in places.items():
        for database in databases:
            nodes.sql(place, database, WRITE.format(name))
    written = {name: nodes.told(place) for name, place in places.items()}
    for what in ("databases", "contents", "tree"):
        assert written["n1"][what] == written["n2"][what] == written["n3"][what], what
    nodes.kill(places)
    nodes.start_all(places)
    check_shown(places, written)
    return written


@pytest.mark.parametrize("archive", RELEASES, ids=lambda path: path.parent.name)
def test_the_nodes_of_a_release_start_with_their_data(places, archive):
    """no-lost-ack across versions: every row, pragma and position is there, and new writes persist."""
    nodes.install(archive, places)
    has_backups = archive.with_name("backups.tar.xz") in BACKUPS
    if has_backups:
        backups.unpack(archive.with_name("backups.tar.xz"), places)
    nodes.start_all(places)
    expected = read(archive.with_name("nodes.json"))
    check_shown(places, expected)
    if expected["n1"].get("applications"):
        recorded, newest = nodes.run_application(places["n2"])
        assert newest > recorded
    for name, place in places.items():
        if "tree" in expected[name]:
            place.sh(f"litefs-py barrier; echo {name} >>/litefs/shop/log")
    written = check_new_writes(places, expected["n1"]["databases"])
    if has_backups:
        assert places["n1"].sh("cat /litefs/shop/log").stdout.split()[-3:] == list(places)
        backups.take(places)
        nodes.kill(places)
        assert backups.restore_cluster(places["n1"], "encrypted") == backups.held(written["n1"])


@pytest.mark.parametrize("archive", PAIRS, ids=lambda path: path.parent.name)
def test_a_pair_of_a_release_keeps_its_loan_and_its_added_application(places, archive):
    n1, n2, third = places.values()
    nodes.install(archive, places)
    with pair.witness_on(third):
        n1.start()
        assert pair.rows(n1) == pair.ROWS
        n2.start()
        wait_until_vote_is_free([n1, n2])
        n1.stop(signal.SIGKILL)
        wait_for(n2.is_primary, 60, "n2 to lead")
        assert pair.rows(n2) == pair.ROWS
        (recorded,) = pair.epochs(n2)
        with pair.guarded(n2):
            wait_for(lambda: pair.epochs(n2)[-1] > recorded, 120, "the application on n2")


@pytest.mark.parametrize("archive", FLAT, ids=lambda path: path.parent.name)
def test_a_flat_cluster_of_a_release_gets_files_and_keeps_its_data(places, archive):
    nodes.install(archive, places)
    nodes.start_all(places)
    expected = read(archive.with_name("flat.json"))
    check_shown(places, expected)
    places["n1"].sh("mkdir /litefs/directory; head -c 5M /dev/urandom >/litefs/directory/file")
    check_new_writes(places, expected["n1"]["databases"])
    assert places["n3"].sh("wc -c </litefs/directory/file").stdout.strip() == str(5 << 20)


@pytest.mark.parametrize("archive", UNFINISHED, ids=lambda path: path.parent.name)
def test_the_unfinished_work_of_a_release_is_finished(places, archive):
    """nothing-discarded across versions: all nodes get the records and the drafts, and the observed definition runs."""
    n1, n2, _ = places.values()
    nodes.install(archive, places)
    nodes.start_all(places)
    expected = read(archive.with_name("unfinished.json"))
    wait_for(lambda: unfinished.is_finished(n1), 60, "the end of the drafts and the records")
    for place in places.values():
        place.sh("litefs-py barrier")
        assert unfinished.shown(place) == expected, place
    (recorded,) = pair.epochs(n2)
    with pair.guarded(n1):
        wait_for(lambda: pair.epochs(n2)[-1] > recorded, 120, "the application on n1")
        n1.sh(f"cmp /var/lib/app/data/made/file {unfinished.DATA}/made/file")
        assert n1.sh("cat /var/lib/app/settings.yml").stdout == "colour: blue\n"


@pytest.mark.parametrize("archive", DEPLOYED, ids=lambda path: path.parent.name)
def test_the_releases_of_an_application_come_back_with_their_data(places, archive):
    """The bundles are replayed, the history is whole, and a named restore point and an earlier release are restored."""
    n1 = places["n1"]
    nodes.install(archive, places)
    backups.unpack(archive.with_name("deployed-backup.tar.xz"), places)
    nodes.start_all(places)
    expected = read(archive.with_name("deployed.json"))
    for place in places.values():
        assert deployed.words(place).count("pending") == deployed.PENDING_COMMITS
        assert deployed.versions(place) == expected["versions"]
        assert nodes.tree(place) == expected["tree"]
    releases = deployed.history(n1)["releases"]
    for now, recorded in zip(releases, expected["history"]["releases"], strict=True):
        assert now.items() >= recorded.items()
    n1.sh(f"litefs-py restore notes /var/lib/app/kept --at {deployed.POINT}")
    assert deployed.versions(n1, "/var/lib/app/kept") == ["v1", "v2"]
    before = deployed.words(n1)
    with pair.pretending_systemd(n1), pair.guarded(n1):
        wait_for(lambda: len(deployed.words(n1)) > len(before), 120, "the present release")
        n1.sh("litefs-py app rollback notes 1 --yes", 180)
        assert deployed.words(n1) == deployed.versions(n1) == ["v1", "v1"]


@pytest.mark.parametrize("archive", UNRAISED, ids=lambda path: path.parent.name)
def test_the_version_waits_for_every_member_and_imports_its_files(places, archive):
    """The cluster's version is raised only while all members are connected, and imports the files of all of them. n3
    has missed the backup's claims, and would refuse the target without them."""
    n1, n2, n3 = places.values()

    def wait_until_it_waits_for(words):
        def reasons():
            return str([one.by_socket("/cluster")[1]["unfinished_upgrade"] for one in (n1, n2)])

        wait_for(lambda: words in reasons(), 60, words)
        assert n1.by_socket("/cluster")[1]["cluster_version"] == 4

    nodes.install(archive, places)
    backups.unpack(archive.with_name("unraised-backup.tar.xz"), places)
    expected = read(archive.with_name("unraised.json"))
    approvals = {name: place.directory / APPROVALS for name, place in places.items()}
    imported = {**read(approvals["n1"]), "shop": {"revision": 3, "definition": None}}
    nodes.start_all({"n1": n1, "n2": n2})
    wait_until_it_waits_for("n3 does not answer")
    check_shown({"n1": n1}, {"n1": expected})
    assert "finish the upgrade" in n1.sh("! litefs-py config set backup.keep 9d").stderr
    approvals["n3"].write_text("{")
    n3.start()
    wait_until_it_waits_for("cannot import the approvals, claims, cursors and settings of n3")
    approvals["n3"].write_text(json.dumps({"shop": imported["shop"]}))
    wait_for(lambda: not n3.by_socket("/cluster")[1]["unfinished_upgrade"], 60, "the version")
    check_shown(places, dict.fromkeys(places, expected))

    # From now on the file is only a copy.
    approvals["n2"].write_text(json.dumps({"other": {"revision": 1, "definition": "ab"}}))
    assert n2.by_socket("/approvals") == (200, imported) == (200, read(approvals["n2"]))

    n3.sh(f"litefs-py config set backup.exclude large.db; {unraised.SET_TARGET}")
    wait_for(lambda: n3.sh("litefs-py switchover --to n3 || true") and n3.is_primary(), 60, "n3")
    nodes.sql(n3, "wal.db", WRITE.format("n3"))
    n3.sh("litefs-py backup now")
    (recorded,) = pair.epochs(n3)
    with pair.guarded(n1):
        wait_for(lambda: pair.epochs(n3)[-1] > recorded, 120, "the application on n1")


def tree_format(place):
    return json.loads(place.sh("litefs-py status --json || true").stdout)["blocks"]["format"]


@pytest.mark.parametrize("release", ["0.1.0-5e6680d", "0.2.0", "0.3.0"])
def test_an_old_tree_is_raised_without_a_command_even_if_the_nodes_are_killed(places, release):
    """The nodes are killed at the first sight of the new format, and again while they pack the old files."""
    release = RELEASED / release
    nodes.install(release / "nodes.tar.xz", places)
    backups.unpack(release / "backups.tar.xz", places)
    first, second, _ = places.values()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LITEFS_PY_DEV_EXPIRY_MS", "6000")
        nodes.start_all(places)
        wait_for(lambda: tree_format(first) == 3, 60, "the new format")
        for _ in range(2):
            nodes.kill(places)
            nodes.start_all(places)
            first.sh("timeout 1 litefs-py files upgrade || true")
        check_shown(places, read(release / "nodes.json"))
    before = nodes.told(first)
    assert "have format 3" in second.sh("litefs-py files upgrade", deadline=180).stdout
    assert all(nodes.told(place)["tree"] == before["tree"] for place in places.values())
    first.sh("head -c 9M /dev/urandom >/litefs/shop/large; ln /litefs/shop/large /litefs/shop/link")
    after = nodes.told(first)
    backups.take(places)
    nodes.kill(places)
    assert backups.restore_cluster(first, "encrypted") == backups.held(after)


@pytest.mark.parametrize("state", ["earlier", "newest"])
@pytest.mark.parametrize("target", backups.TARGETS)
@pytest.mark.parametrize("archive", BACKUPS, ids=lambda path: path.parent.name)
def test_the_backups_of_a_release_are_restored(places, archive, target, state):
    """With every row and file, and with their modes and owners."""
    for place in places.values():
        place.stop()
    backups.unpack(archive, places)
    expected = read(archive.with_name("backups.json"))[state]
    options = ["--at", expected.pop("at")] if "at" in expected else []
    assert backups.restore_cluster(places["n1"], target, *options) == expected
