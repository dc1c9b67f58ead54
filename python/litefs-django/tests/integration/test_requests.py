"""Requests to servers on several nodes: read-your-writes, and the responses to failures."""

import concurrent.futures
import os
import signal
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import httpx
import pytest
from litefs_py import QuorumLost, Token
from litefs_py.domain import cookie

from harness.processes import TIMEOUT_FACTOR, wait_for

TIMEOUT = 30 * TIMEOUT_FACTOR
# For servers whose requests queue for the write lock.
PATIENT = {"BUSY_TIMEOUT": 5 * TIMEOUT_FACTOR}


def add_and_count(one, other, rounds, prefix=""):
    """A browser writes on one node and reads on another. It stores cookies by host, not by port."""
    with httpx.Client(timeout=TIMEOUT) as browser:
        before = int(browser.get(f"{other}{prefix}/count").text)
        for number in range(1, rounds + 1):
            assert browser.get(f"{one}{prefix}/add/x").status_code == 200
            assert "litefs_position" in browser.cookies
            assert int(browser.get(f"{other}{prefix}/count").text) >= before + number


@pytest.mark.slow
def test_concurrent_clients_on_two_nodes(migrated):
    first, second = migrated.cluster.nodes[:2]
    with migrated.served(first, **PATIENT) as one, migrated.served(second, **PATIENT) as other:
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            for done in [pool.submit(add_and_count, one, other, 10) for _ in range(4)]:
                done.result()
        with httpx.Client(timeout=TIMEOUT) as browser:
            seen = [browser.get(f"{url}/session").text for url in (one, other, one, other)]
        assert seen == ["1", "2", "3", "4"]
        # Each of these pages writes twice, and none may lose a race or an update.
        with (
            httpx.Client(timeout=TIMEOUT) as client,
            concurrent.futures.ThreadPoolExecutor(4) as pool,
        ):
            visits = list(pool.map(client.get, [f"{one}/visit", f"{other}/visit"] * 15))
        assert {visit.status_code for visit in visits} == {200}
        assert len({visit.text for visit in visits}) == 30


def test_a_request_waits_for_its_position(migrated):
    """The transaction that the header names is made while the request waits for it."""
    first, second = migrated.cluster.nodes[:2]
    txid = first.mount.position(migrated.database).txid + 1
    value = cookie.sign(Token({migrated.database: txid}), b"k" * 50, time.time())
    with (
        migrated.served(second, WAIT_TIMEOUT=60) as url,
        closing(first.connect(migrated.database)) as other,
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):
        headers = {"Litefs-Position": value}
        waits = pool.submit(httpx.get, f"{url}/count", headers=headers, timeout=90)
        assert httpx.get(f"{url}/count", timeout=TIMEOUT).text == "0"
        assert not concurrent.futures.wait([waits], timeout=1).done
        other.run_in_transaction(lambda c: c.execute("INSERT INTO notes_note(text) VALUES ('x')"))
        assert waits.result(60).text == "1"


def test_read_your_writes_under_asgi(migrated):
    first, second = migrated.cluster.nodes[:2]
    with served_async(migrated, first) as one, served_async(migrated, second) as other:
        add_and_count(one, other, 20, "/async")


def served_async(site, node):
    program = "gunicorn", "-k", "uvicorn_worker.UvicornWorker", "--bind", "{}", "asgi"
    return site.served(node, *program)


def test_requests_recover_after_a_daemon_restart(migrated):
    node = migrated.cluster.followers()[0]
    with migrated.served(node) as url:
        assert httpx.get(f"{url}/add/x", timeout=TIMEOUT).status_code == 200
        migrated.cluster.kill(node)
        answer = httpx.get(f"{url}/count", timeout=TIMEOUT)
        assert (answer.status_code, answer.headers.get("retry-after")) == (503, "1"), answer.text
        assert httpx.get(f"{url}/add/y", timeout=TIMEOUT).status_code == 503
        assert httpx.get(f"{url}/health/readiness", timeout=TIMEOUT).json()["state"] == "down"
        migrated.cluster.restart(node)
        assert httpx.get(f"{url}/add/z", timeout=TIMEOUT).status_code == 200
        assert httpx.get(f"{url}/count", timeout=TIMEOUT).text == "2"
        assert httpx.get(f"{url}/health/readiness", timeout=TIMEOUT).status_code == 200


def refuses_writers(node, database):
    """Opening can find the database locked too, until the node has missed its quorum."""
    try:
        with closing(node.connect(database, busy_timeout=0.1)) as connection:
            connection.begin()
    except QuorumLost:
        return True
    except sqlite3.OperationalError:
        pass
    return False


def test_writes_fail_without_a_quorum(migrated):
    alone = migrated.cluster.followers()[0]
    with migrated.served(alone, BUSY_TIMEOUT=2.0) as url:
        assert httpx.get(f"{url}/add/x", timeout=TIMEOUT).status_code == 200
        # Kill the leader last, or this node would briefly become the leader.
        for node in sorted(migrated.cluster.nodes, key=lambda node: node.check("primary")):
            if node is not alone:
                migrated.cluster.kill(node)
        # For a moment the node still trusts its write lock, and the outcome of a COMMIT is unknown.
        wait_for(lambda: refuses_writers(alone, migrated.database), 10, "the quorum is missed")
        assert httpx.get(f"{url}/add/y", timeout=TIMEOUT).status_code == 503
        assert httpx.get(f"{url}/count", timeout=TIMEOUT).text == "1"
        migrated.cluster.heal()
        assert httpx.get(f"{url}/add/z", timeout=TIMEOUT).status_code == 200


def test_a_position_that_does_not_arrive_gives_503(migrated):
    value = cookie.sign(Token({migrated.database: 1 << 40}), b"k" * 50, time.time())
    with migrated.served(migrated.cluster.followers()[0], WAIT_TIMEOUT=0.1) as url:
        answer = httpx.get(f"{url}/count", headers={"Litefs-Position": value}, timeout=TIMEOUT)
        assert (answer.status_code, answer.headers.get("retry-after")) == (503, "1"), answer.text
        assert httpx.get(f"{url}/count", timeout=TIMEOUT).text == "0"


def test_workers_that_are_forked_after_the_first_query(migrated):
    """--preload: the master has opened connections, which its children must not use."""
    node = migrated.cluster.nodes[0]
    (migrated.folder / "preloaded.py").write_text(
        "from wsgi import application\n"
        "from notes.models import Note\n"
        "from litefs_django import conf\n"
        "Note.objects.create(text='by the master'); conf.mount().client.node_status()\n"
    )
    command = ["gunicorn", "--preload", "--workers", "3", "--bind", "{}", "--pythonpath"]
    with migrated.served(node, *command, str(migrated.folder), "preloaded", **PATIENT) as url:
        with (
            httpx.Client(timeout=TIMEOUT) as client,
            concurrent.futures.ThreadPoolExecutor(6) as pool,
        ):
            answers = list(pool.map(client.get, [f"{url}/add/x"] * 60))
        assert {answer.status_code for answer in answers} == {200}
        assert httpx.get(f"{url}/count", timeout=TIMEOUT).text == "61"
        assert httpx.get(f"{url}/health/primary", timeout=TIMEOUT).status_code in (200, 503)


@pytest.mark.slow
def test_a_server_leaks_no_file_descriptors(migrated):
    node = migrated.cluster.nodes[0]
    pid_file = migrated.folder / "pid"
    command = [
        "gunicorn",
        "--workers",
        "1",
        "--threads",
        "4",
        "--bind",
        "{}",
        "--pid",
        str(pid_file),
    ]
    with migrated.served(node, *command, "wsgi", **PATIENT) as url:
        master = int(pid_file.read_text())
        (worker,) = Path(f"/proc/{master}/task/{master}/children").read_text().split()

        def descriptors():
            return len(os.listdir(f"/proc/{worker}/fd"))

        def load(number):
            # Otherwise httpx loads all CA certificates for each request.
            return httpx.get(
                f"{url}/{'add/x' if number % 3 else 'count'}", verify=False, timeout=TIMEOUT
            ).status_code

        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            assert set(pool.map(load, range(60))) == {200}
            before = descriptors()
            assert set(pool.map(load, range(240))) == {200}
        wait_for(
            lambda: descriptors() <= before + 4, 10, f"{descriptors()} descriptors, {before} before"
        )
        os.kill(master, signal.SIGTERM)
