"""Backups to a real S3 server that is killed, full, slow or overloaded, or denies access."""

import re
import ssl
import sys
import threading
import time

import pytest

from harness import PROGRAM, Machine, end_process, run, spawn, taken_down, wait_for
from harness.backups import (
    LITESTREAMS,
    ROWS,
    TABLE,
    Target,
    back_up,
    backing_up,
    compare_with_litestream,
    litestream,
    moment,
    refusal,
    refusal_to_set,
    rows,
    status,
)
from harness.guards import running, status_of, wait_for_state
from harness.s3 import SECRET, Relay
from harness.tiers import slow

WAL = "PRAGMA journal_mode = wal"


@pytest.fixture(scope="module")
def node(make_cluster):
    """The cluster has one node, so that no election adds requests."""
    return make_cluster(nodes=1).nodes[0]


def recovers(node, target, db, file):
    wait_for(lambda: back_up(node, check=False).returncode == 0, 90, "the end of the failure")
    assert target.restore(db, file)["position"] == node.position(db)


@pytest.mark.slow
@pytest.mark.parametrize("version", LITESTREAMS)
def test_litestream_restores_the_backup(cluster, db, s3, tmp_path, version):
    program = litestream(version)
    target = s3.target(f"backups/{db}")
    keys = {"AWS_ACCESS_KEY_ID": "reader", "AWS_SECRET_ACCESS_KEY": SECRET}
    with backing_up(cluster.nodes, target):
        compare_with_litestream(program, cluster, target, db, tmp_path, **keys)


def test_s3_refusals_come_with_advice(node, s3):
    for target, advice in [
        (s3.target("backups/refused", secret="wrong"), "check the credentials"),
        (s3.target("backups/refused", key="unknown"), "check the credentials"),
        (s3.target("backups/refused", key="reader"), "must allow"),
        (s3.target("missing/refused"), "create the bucket"),
    ]:
        assert advice in refusal_to_set(node, target)
    listed = s3.target("backups/refused").command("backup", "list", check=False)
    assert "has no backup" in refusal(listed)


def test_a_change_takes_few_requests_and_an_idle_database_none(node, db, s3, relay):
    def has_settled():
        """a file, a moment and the head"""
        puts = "\n".join(path for method, path in list(relay.requests) if method == "PUT")
        return re.search(r"\.ltx.*/moments/[^\n]*\n[^\n]*/head\?$", puts, re.DOTALL)

    node.sql(db, WAL, TABLE)
    with backing_up([node], s3.target(f"backups/{db}", relay.server_port), interval="100ms"):
        back_up(node)
        # The requests of the first change can mix with the last ones of the backup before it.
        for _ in range(2):
            relay.requests.clear()
            node.sql(db, ROWS)
            wait_for(has_settled, 30)
        before = list(relay.requests)
        # The file, the claim and the moment. When no more changes come, the claim and the head.
        assert [method for method, _ in before][-7:] == ["PUT", *["GET", "GET", "PUT"] * 2]
        # This covers ten backup intervals, in which no request may be sent.
        time.sleep(1)
        assert relay.requests == before


def test_listings_are_paginated_and_special_names_survive(node, db, s3, relay, tmp_path):
    for number in range(1001):
        assert s3.put(f"backups/{db}/.catalog/-{number}", b"x")
    name, target = "a b+c&d<é>%41?.db", s3.target(f"backups/{db}", relay.server_port)
    node.sql(name, WAL, TABLE)
    with backing_up([node], target):
        back_up(node)
        node.sql(name, ROWS)
        recovers(node, target, name, tmp_path / "restored.db")
    assert any("continuation-token" in path for _, path in relay.requests)


def test_a_service_without_the_second_version_of_listings_is_refused(node, db, s3, relay):
    relay.rewrite = lambda body: body.replace(b"<IsTruncated>false", b"<IsTruncated> true")
    assert "ListObjectsV2" in refusal_to_set(node, s3.target(f"backups/{db}", relay.server_port))


def test_a_backup_that_was_copied_between_a_bucket_and_a_disk_is_restored(node, db, s3, tmp_path):
    bucket, disk = s3.target(f"backups/{db}"), Target.in_directory(tmp_path / "disk")
    node.sql(db, WAL, TABLE, ROWS)
    with backing_up([node], bucket, disk):
        back_up(node)
        at = moment()
        node.sql(db, ROWS)
        back_up(node)
    s3.client("mirror", f"s3/backups/{db}", tmp_path / "downloaded")
    s3.client("mirror", disk.directory, f"s3/backups/uploaded-{db}")
    for copy in (Target.in_directory(tmp_path / "downloaded"), s3.target(f"backups/uploaded-{db}")):
        for count, options in ((80, []), (40, ["--at", at])):
            copy.restore(db, tmp_path / "restored.db", *options)
            assert rows(tmp_path / "restored.db") == count
        copy.command("backup", "drill")


def test_a_slow_upload_does_not_delay_other_backups(node, db, s3, relay, tmp_path):
    """An upload that hangs blocks neither a checkpoint of its database nor the backup of another one."""
    target, file = s3.target(f"backups/{db}", relay.server_port), tmp_path / "restored.db"
    node.sql(db, WAL, TABLE)
    arrived, released = threading.Event(), threading.Event()

    def hold(path):
        if "/held.db/" in path:
            arrived.set()
            released.wait(50)

    relay.is_refused = hold
    with backing_up([node], target, interval="100ms"):
        back_up(node)
        node.sql("held.db", WAL, TABLE, ROWS)
        assert arrived.wait(30)
        assert node.sql("held.db", ROWS, "PRAGMA wal_checkpoint(truncate)") == [[0, 0, 0]]
        node.sql(db, ROWS)
        wait_for(lambda: target.restore(db, file) and rows(file) == 40, 20, "the other database")
        wait_for(lambda: status(node)["behind_ms"] > 1000, 20, "the backlog")
        assert "under way" in refusal(back_up(node, "--timeout", "300ms", check=False))
        released.set()
        recovers(node, target, "held.db", file)


def test_requests_are_retried_after_a_503(node, db, s3, relay, tmp_path):
    target = s3.target(f"backups/{db}", relay.server_port)
    with backing_up([node], target):
        back_up(node)
        relay.is_refused = lambda _: True
        node.sql(db, WAL, TABLE, ROWS)
        assert "503" in refusal(back_up(node, check=False))
        relay.is_refused = lambda _: len(relay.requests) % 2
        recovers(node, target, db, tmp_path / "restored.db")


def test_a_restore_survives_transient_failures(node, db, s3, relay, tmp_path):
    target, file = s3.target(f"backups/{db}", relay.server_port), tmp_path / "restored.db"
    node.sql(db, WAL, TABLE, "INSERT INTO t VALUES (randomblob(1000000))")
    with backing_up([node], target):
        back_up(node)
    failures = [502, 0, 504, 0, 429, 408, 0, "closed"]
    relay.is_refused, relay.bytes_max = lambda _: failures and failures.pop(), 400_000
    assert target.restore(db, file)["position"] == node.position(db) and not failures


def test_backup_works_with_object_lock_and_403_for_missing_keys(node, db, s3, relay, tmp_path):
    s3.client("mb", "--with-lock", "s3/locked")
    s3.client("retention", "set", "--default", "compliance", "1d", "s3/locked")
    target, relay.missing = s3.target(f"locked/{db}", relay.server_port), 403
    node.sql(db, WAL, TABLE, ROWS)
    with backing_up([node], target):
        back_up(node)
    assert target.restore(db, tmp_path / "restored.db")["position"] == node.position(db)
    assert relay.puts_without_checksum == 0


def test_a_private_ca_and_a_proxy_for_other_hosts(node, db, s3, relay, tmp_path):
    node.sql(db, WAL, TABLE, ROWS)
    with backing_up([node], s3.target(f"backups/{db}")):
        back_up(node)
    certificate, key = tmp_path / "certificate", tmp_path / "key"
    run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-subj", "/CN=s3", "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"),
        *("-keyout", key, "-out", certificate),
    )  # fmt: skip
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    with Relay(s3.port, context) as secure:
        target = s3.target(f"backups/{db}", secure.server_port)
        url, proxy = target.url.replace("http:", "https:"), f"http://127.0.0.1:{relay.server_port}"
        command = [PROGRAM, "backup", "list", "--from", url, *target.secrets]
        assert "SSL_CERT_FILE" in refusal(run(*command, check=False))
        trusting = {"SSL_CERT_FILE": str(certificate), "HTTPS_PROXY": proxy}
        assert db in run(*command, env=trusting).stdout
        secure.shutdown()


def test_backup_resumes_after_the_server_was_full_or_killed(node, db, s3, tmp_path):
    target, file = s3.target(f"backups/{db}"), tmp_path / "restored.db"
    node.sql(db, WAL, TABLE, "INSERT INTO t VALUES (randomblob(2000000))")
    with backing_up([node], target):
        back_up(node)
        s3.client("quota", "set", "s3/backups", "--size", "1KiB")
        node.sql(db, ROWS)
        assert back_up(node, check=False).returncode
        assert "the storage answered" in status(node)["failure"]
        s3.client("quota", "clear", "s3/backups")
        recovers(node, target, db, file)
        s3.kill()
        node.sql(db, ROWS)
        assert "failed" in refusal(back_up(node, check=False))
        s3.start()
        recovers(node, target, db, file)
    assert len(target.lines(db)) == 1, "it is not sent whole again"


@pytest.fixture(scope="module")
def photos(make_cluster, s3):
    """A node whose backup in `backups/photos` has twelve files of one block each, and their checksums."""
    node = make_cluster(nodes=1).nodes[0]
    script = 'mkdir "$1"; for name in $(seq 12); do head -c 100000 /dev/urandom > "$1/$name"; done'
    run("sh", "-ec", script, "sh", node.mount / "photos")
    with backing_up([node], s3.target("backups/photos")):
        back_up(node)
    return node, checksums(node.mount / "photos")


def checksums(directory):
    return run("sh", "-ec", 'cd "$1"; sha256sum *', "sh", directory).stdout


def block_requests(relay):
    return [path for _, path in relay.requests if "/blocks/" in path]


@pytest.mark.parametrize("into", ["directory", "mount", "cluster"])
def test_blocks_are_fetched_in_parallel_and_only_once(photos, s3, relay, tmp_path, into):
    (node, expected), target = photos, s3.target("backups/photos", relay.server_port)
    together, are_many = [], threading.Event()

    def refuses_the_last(path):
        if "/blocks/" not in path:
            return False
        if len(block_requests(relay)) >= 4:
            are_many.set()
        together.append(are_many.wait(50))
        return block_requests(relay).index(path) == 11 and 400

    with taken_down([Machine(tmp_path, "new", PROGRAM)]) as (new,):

        def restore():
            if into == "cluster":
                source = ["--restore", target.url, *target.secrets]
                return new.cli("init", "--cluster", "new", *new.place(), *source)
            to = [result] if into == "directory" else ["--as", "copy", "--config", node.config]
            return target.command("restore", "photos", *to, check=False)

        places = {"directory": tmp_path / "copy", "mount": node.mount / "copy"}
        result, relay.is_refused = places.get(into, new.mount / "photos"), refuses_the_last
        assert "again to resume" in refusal(restore())
        assert all(together) and not result.exists()
        relay.is_refused = lambda path: False
        relay.requests.clear()
        done = restore()
        assert done.returncode == 0 and len(block_requests(relay)) == 1, done
        if into == "cluster":
            new.configure().start()
        assert checksums(result) == expected


def test_a_restore_outlasts_an_outage_and_shows_progress(photos, s3, relay, tmp_path):
    target, log = s3.target("backups/photos", relay.server_port), tmp_path / "log"
    first_block = {}

    def is_refused(path):
        """Only one block arrives before the user has seen both the outage and the progress."""
        if "/blocks/" not in path or first_block.setdefault("path", path) == path:
            return False
        return not all(text in log.read_text() for text in ("keeps trying", "downloading: "))

    relay.is_refused = is_refused
    on_terminal = (
        "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"
    )
    command = [
        PROGRAM,
        "restore",
        "photos",
        tmp_path / "copy",
        "--from",
        target.url,
        *target.secrets,
    ]
    assert end_process(spawn(sys.executable, "-c", on_terminal, *command, log=log), 120) == 0, (
        log.read_text()
    )
    assert "503" in log.read_text() and "downloading: 97.6 KiB of 1.1 MiB" in log.read_text()
    assert checksums(tmp_path / "copy") == photos[1]


def test_a_restore_does_not_wait_for_a_wrong_target(s3, relay, tmp_path):
    relay.is_refused = lambda path: "closed"
    for target in (
        s3.target("backups/a", relay.server_port),
        s3.target("backups/a", secret="wrong"),
    ):
        done = target.command("restore", "photos", tmp_path / "copy", check=False)
        assert "keeps trying" not in refusal(done)


def test_the_cluster_starts_the_application_that_a_killed_restore_has_stopped(
    photos, s3, relay, tmp_path
):
    node, released = photos[0], threading.Event()
    with running(node, "shop"), backing_up([node], s3.target("backups/shop", relay.server_port)):
        back_up(node)
        command = [
            PROGRAM,
            "restore",
            "shop",
            "--in-place",
            "--at",
            moment(),
            "--config",
            node.config,
        ]

        def phase():
            return status_of(node, "shop").get("operation", {}).get("phase")

        def holds_while_stopped(_):
            if phase() == "paused":
                released.wait()

        relay.is_refused = holds_while_stopped
        first = spawn(*command, log=tmp_path / "log")
        try:
            wait_for(lambda: phase() == "paused", 30, "the stop")
        finally:
            first.kill()
            end_process(first)
            released.set()
        wait_for(lambda: phase() is None, 60, "the way back")
        wait_for_state(node, "shop", "running")
        assert status_of(node, "shop")["release"]["outcome"] == "taken_back"
        assert "shop is running" in run(*command).stderr
        run(PROGRAM, "app", "stop", "shop", "--config", node.config)
        wait_for_state(node, "shop", "stopped")
        assert "litefs-py app start shop" in run(*command).stderr
        assert status_of(node, "shop")["state"] == "stopped"


@pytest.mark.parametrize("is_encrypted", [slow(False), True])
def test_an_interrupted_restore_resumes(node, db, s3, relay, tmp_path, is_encrypted):
    (tmp_path / "key").write_text("k" * 32)
    key = {"key_file": tmp_path / "key"} if is_encrypted else {}
    target, file = s3.target(f"backups/{db}", relay.server_port, **key), tmp_path / "restored.db"
    node.sql(db, WAL, TABLE, "INSERT INTO t VALUES (randomblob(14000000))")
    with backing_up([node], target):
        back_up(node)
        node.sql(db, ROWS)
        back_up(node)
    relay.bytes_max = 10_000_000
    relay.requests.clear()
    # The first request for the full copy is cut off, and the request for the rest is refused.
    whole = lambda path: f"/{db}/20" in path and "/0009/" in path  # noqa: E731
    relay.is_refused = lambda path: (
        whole(path) and sum(whole(one) for _, one in relay.requests) > 1 and 400
    )
    assert "again to resume" in refusal(target.command("restore", db, file, check=False))
    assert not file.exists()
    relay.is_refused = lambda _: False
    assert target.restore(db, file)["resumed_bytes"] > 8_000_000
    assert rows(file) == 41 and list(tmp_path.glob("restored*")) == [file]


@pytest.mark.slow
def test_a_large_database_is_sent_and_copied_in_parts(node, db, s3, relay, tmp_path):
    target, file = s3.target(f"backups/{db}", relay.server_port), tmp_path / "restored.db"
    node.sql(db, WAL, TABLE)
    for _ in range(3):
        node.sql(db, "INSERT INTO t VALUES (randomblob(91000000))")
    # The leader begins a new line of the backup each time. The second line copies from the first.
    for _ in range(2):
        node.sql(db, ROWS)
        with backing_up([node], target):
            back_up(node)
        wait_for(lambda: not node.by_socket("/cluster")[1]["backups"], 20, "no target")
    assert sum("partNumber=2" in path for _, path in relay.requests) >= 2
    assert "does not copy" not in node.log()
    assert target.restore(db, file)["position"] == node.position(db)
    file.unlink()
