"""Webhooks: every event at least once and in order, and no writer waits for them."""

import base64
import hmac
import itertools
import json
import threading

import pytest

from harness import wait_for
from harness.event_stream import Receiver

TABLE, ROW = "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)"


def status(node):
    return wait_for(lambda: node.by_socket("/cluster")[1]["webhooks"], 30, "a webhook")[0]


def test_requests_are_signed_and_filtered(cluster, db, tmp_path):
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbfopen sesame\r\n")
    settings = {"databases": [db], "types": ["position"], "secret_file": str(tmp_path / "secret")}
    with Receiver(cluster.nodes, **settings) as receiver:
        cluster.create(f"other-{db}", TABLE)
        cluster.create(db, TABLE, ROW, on=cluster.followers()[0])
        assert receiver.problems({db: cluster.settle(db)}) == []
    assert {(event["type"], event["database"]) for event in receiver.events} == {("position", db)}
    for _, headers, body in receiver.requests:
        signature = hmac.new(b"open sesame", body, "sha256").hexdigest()
        assert headers["litefs-signature"] == f"sha256={signature}"
        assert headers["content-type"] == "application/json"
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        standard = base64.b64encode(hmac.digest(b"open sesame", signed, "sha256")).decode()
        assert headers["webhook-signature"] == f"v1,{standard}"


@pytest.mark.slow
def test_a_backlog_is_split_into_requests_of_limited_size(cluster, db):
    with Receiver(cluster.nodes, answer=lambda: 503, databases=[db]) as receiver:
        cluster.leader().sql(db, TABLE, *[ROW] * 600)
        receiver.answer = lambda: 413 if len(receiver.requests[-1][2]) > 20_000 else 200
        assert receiver.problems({db: cluster.settle(db)}, 90) == []
    assert 20_000 < max(len(body) for _, _, body in receiver.requests) < 66_000


def test_retries_back_off_and_the_next_leader_delivers_the_rest(cluster, db):
    leader, writer = cluster.leader(), cluster.followers()[0]
    with Receiver(cluster.nodes, answer=lambda: 503, databases=[db]) as receiver:
        writer.sql(db, TABLE, *[ROW] * 10)
        wait_for(lambda: len(receiver.requests) >= 4, 30, "four tries")
        times = [time for time, _, _ in receiver.requests[:4]]
        pauses = [later - earlier for earlier, later in itertools.pairwise(times)]
        assert all(pause >= least for pause, least in zip(pauses, (0.25, 0.5, 1), strict=True))
        assert "503" in wait_for(lambda: status(leader)["failure"])
        assert "503" in cluster.command("status", "--config", leader.config).stdout
        cluster.kill(leader)
        writer.sql(db, *[ROW] * 10)
        receiver.answer = lambda: 200
        assert receiver.problems({db: writer.position(db)}, 90) == []
        wait_for(lambda: not status(cluster.leader())["failure"], 30, "the end of the failure")
        cluster.heal()


def test_the_next_leader_continues_at_the_cursor_in_the_log(cluster, db):
    leader = cluster.leader()

    def last_index():
        return leader.by_socket("/cluster")[1]["committed_index"]

    with Receiver(cluster.nodes, databases=[db], types=["position"]) as receiver:
        cluster.create(db, TABLE, ROW)
        assert receiver.problems({db: cluster.settle(db)}) == []
        first, delivered = receiver.requests[0][2], last_index()
        leader.sql(db, ROW)
        wait_for(lambda: last_index() >= delivered + 2, 30, "the entry of the cursor")
        cluster.command("switchover", "--config", leader.config)
        leader.sql(db, ROW)
        assert receiver.problems({db: cluster.settle(db)}) == []
    event = json.loads(first)["events"][0]
    assert sum(event in json.loads(body)["events"] for _, _, body in receiver.requests) == 1


def test_a_hanging_request_blocks_no_writer_and_may_arrive_late(cluster, db):
    released, leader = threading.Event(), cluster.leader()
    answers = iter([lambda: released.wait(90) and 200])
    answer = lambda: next(answers, lambda: 200)()  # noqa: E731
    with Receiver(cluster.nodes, answer, databases=[db], types=["position"]) as receiver:
        leader.sql(db, TABLE)
        wait_for(lambda: receiver.requests, 30, "the first request")
        leader.sql(db, *[ROW] * 50)
        cluster.command("switchover", "--dir", cluster.directory)
        leader.sql(db, *[ROW] * 50)
        assert receiver.problems({db: leader.position(db)}) == []
        released.set()


def test_undelivered_events_survive_a_stop_of_all_nodes(cluster, db):
    with Receiver(cluster.nodes, databases=[db], types=["position"]) as receiver:
        cluster.create(db, TABLE, ROW)
        assert receiver.problems({db: cluster.settle(db)}) == []
        receiver.answer = lambda: 500
        cluster.leader().sql(db, *[ROW] * 5)
        cluster.stop()
        receiver.answer = lambda: 200
        receiver.nodes = cluster.start().nodes
        assert receiver.problems({db: cluster.settle(db)}) == []


@pytest.mark.parametrize(
    ("webhooks", "advice"),
    [
        ([{"url": "127.0.0.1/hook"}], "is not a URL"),
        ([{"url": "http://127.0.0.1/a b"}], "is not a URL"),
        ([{"url": "http://user:hunter2@127.0.0.1/"}], "secret_file"),
        ([{"url": "http://127.0.0.1/"}] * 2, "twice"),
        ([{"url": "http://127.0.0.1/", "types": ["rows"]}], "rows"),
        ([{"url": "http://127.0.0.1/", "secret_file": "secret"}], "not absolute"),
    ],
)
def test_wrong_settings_are_refused(cluster, webhooks, advice):
    code, answer = cluster.nodes[0].by_socket("/config", "PATCH", {"webhooks": webhooks})
    assert code == 422 and advice in answer["error"] and "hunter2" not in answer["error"]
