"""The stream of events, in pieces of any size and over connections that break."""

import json

import pytest
from litefs_py import NodeDown, NotAllowed, Position
from litefs_py.adapters.http.subscription import Subscription
from litefs_py.adapters.http.wire import Endpoint
from litefs_py.usecases.endpoints import Answer

AT = Position(1, 1 << 63)
FIRST, SECOND = (Endpoint.parse(f"http://127.0.0.1:{port}") for port in (1, 2))
NAME = "顧客 a&b\u2028.db"


def frame(number):
    data = {"id": number, "type": "position", "database": NAME, "position": str(AT)}
    return (
        f"event: position\nid: {number}\ndata: {json.dumps(data, ensure_ascii=False)}\n\n".encode()
    )


def subscription(after=None):
    return Subscription([FIRST, SECOND], None, [NAME, "b*"], "position", after)


def test_the_stream_resumes_after_the_last_complete_event():
    whole = [b"retry: 1000\n\n" + frame(5), frame(6), b":\n\nid: 9\n\n"]
    stream = b"".join(whole)
    for end in range(1, len(stream) + 1):
        one = subscription(after=4)
        one.next_try()
        events = [event for at in range(end) for event in one.read(stream[at : at + 1])]
        count = sum(end >= len(b"".join(whole[: n + 1])) for n in range(3))
        assert [event.id for event in events] == [5, 6][:count]
        assert one.next_try() == (SECOND, 0)
        assert one.request().url.params["after"] == "4569"[count]
        assert [event.databases for event in one.read(frame(10))] == [{NAME: AT}]


def test_names_stay_text_in_the_query():
    expected = [("database", NAME), ("database", "b*"), ("type", "position"), ("after", str(AT))]
    assert subscription(AT).request().url.params.multi_items() == expected


def test_the_stream_gives_up_only_before_the_first_answer():
    never, once = subscription(), subscription()
    for _ in range(2):
        never.next_try()
        never.note_refusal(Answer(503, b"{}"))
    with pytest.raises(NodeDown, match="503"):
        never.next_try()
    once.next_try()
    once.read(b"retry: 1000\n\n")
    assert [once.next_try() for _ in range(3)] == [(SECOND, 0), (FIRST, 0.25), (SECOND, 0)]
    with pytest.raises(NotAllowed):
        once.note_refusal(Answer(401, b'{"error": "no token"}'))
