"""The checker of ordinary files finds what is wrong in small histories, and nothing in good ones."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from checker import files  # noqa: E402
from checker.operations import Operation  # noqa: E402


def op(wid, begin, end, status="ok", value=None, at=0):
    """Each writer has a node of its own and one operation, whose name is `WID-1`."""
    return Operation(wid, f"n{wid}", {"n": 1, "at": at}, begin, end, status, value)


def text(*writers):
    """The cells of these writers; None leaves a cell empty."""
    return "".join(files.cell(f"{wid}-1") if wid else files.EMPTY for wid in writers)


def kinds(anomalies):
    return sorted(anomaly.kind for anomaly in anomalies)


@pytest.mark.parametrize(
    ("there", "expected"),
    [({"1-1": True}, []), ({"2-1": True}, ["lost"]), ({"1-1": True, "2-1": False}, ["garbled"])],
)
def test_files(there, expected):
    assert kinds(files.check_files([op(1, 0, 1), op(2, 0, 1, "unknown")], there)) == expected


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        (text(1, 2, 3), []),
        (text(1, 3), []),
        (text(1, 2), ["lost"]),
        (text(1, 2, 2, 3), ["duplicated"]),
        (text(1, 3, 2)[:-4], ["garbled"]),
        (text(1, 3, 2), ["late"]),
        (text(3, 1), ["late"]),
    ],
)
def test_appends(log, expected):
    """newest-wins: an append that failed may be missing, and may not come late."""
    history = [op(1, 0, 1), op(2, 2, 3, "unknown"), op(3, 4, 5)]
    assert kinds(files.check_appends(history, log) + files.check_order(history, log)) == expected


def test_appends_that_overlap_or_failed_may_stand_in_any_order():
    assert files.check_order([op(1, 0, 5), op(2, 1, 2)], text(2, 1)) == []
    assert files.check_order([op(1, 0, 1, "unknown"), op(2, 2, 3, "unknown")], text(2, 1)) == []


@pytest.mark.parametrize(
    ("losses", "expected"),
    [({}, []), ({"n1": [0, 6]}, []), ({"n2": [2]}, []), ({"n1": [2, 6]}, ["late"])],
)
def test_an_append_without_an_answer_ends_with_its_machine(losses, expected):
    history = [op(1, 1, None, "unknown"), op(2, 3, 4)]
    files.end_with_machines(history, losses)
    assert kinds(files.check_order(history, text(2, 1))) == expected


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (text(1, 2, 3), []),
        (text(1, None, 3), []),
        (text(None, 2, 3), ["lost"]),
        (text(1, 2), ["lost"]),
        (text(1, 3, 3), ["garbled"]),
    ],
)
def test_ranges(content, expected):
    """newest-wins: an older version has an empty cell, or is shorter."""
    history = [op(1, 0, 1, at=0), op(2, 0, 1, "unknown", at=1), op(3, 0, 1, at=2)]
    assert kinds(files.check_ranges(history, content)) == expected


def test_only_what_was_written_in_time_has_to_be_written_back():
    """written-back: the second cell is due only when its write has ended."""
    history = [op(1, 0, 1, at=0), op(2, 2, 4, at=1), op(3, 5, None, "unknown", at=2)]
    assert files.check_written_back(history, 3, text(1)) == []
    assert kinds(files.check_written_back(history, 9, text(1))) == ["not written back"]


@pytest.mark.parametrize(
    ("second", "final", "expected"),
    [
        (op(2, 4, 5, value=6), 6, []),
        (op(2, 4, 5, value=8), 9, []),
        (op(2, 0, 5, value=4), 5, []),
        (op(2, 4, 5, "unknown"), 5, []),
        (op(2, 0, 5, value=5), 5, ["duplicated"]),
        (op(2, 4, 5, value=4), 5, ["went back"]),
        (op(2, 4, 5, value=6), 5, ["lost"]),
    ],
)
def test_counter(second, final, expected):
    """lock-protects: values may be skipped, and may be told in another order than they were taken."""
    assert kinds(files.check_counter([op(1, 2, 3, value=5), second], final)) == expected
