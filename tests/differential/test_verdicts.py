"""The verdict accepts a refusal, but neither a loss nor a mount that refuses everything."""

import pytest
from plans import Plan, parse
from users import Outcome
from verdicts import fault

DONE, FAILED = Outcome(), Outcome(error="disk I/O error")
ONE, TWO, BOTH = Outcome((1,)), Outcome((2,)), Outcome((1, 2))
TOGETHER = "a.create b.write a.read"
IN_TURNS = "a.create a.close b.write"


def ending(read):
    return [DONE] * 4 + [read, DONE] * 2


@pytest.mark.parametrize(
    ("steps", "access", "on_mount", "expected"),
    [
        (TOGETHER, "direct", [ONE, TWO, BOTH, *ending(BOTH)], None),
        (TOGETHER, "direct", [ONE, FAILED, ONE, *ending(ONE)], None),
        (TOGETHER, "direct", [ONE, TWO, FAILED, *ending(BOTH)], None),
        (TOGETHER, "direct", [ONE, TWO, ONE, *ending(BOTH)], "step 2 lacks"),
        (TOGETHER, "direct", [ONE, TWO, BOTH, *ending(ONE)], "step 7 lacks"),
        (TOGETHER, "direct", [ONE, FAILED, ONE, *ending(FAILED)], "step 7 lacks"),
        (TOGETHER, "direct", [ONE, TWO, Outcome((1, 2, 3)), *ending(BOTH)], "step 2 succeeds"),
        (TOGETHER, "direct", [FAILED, FAILED, FAILED, *ending(DONE)], "step 0 fails"),
        (IN_TURNS, "direct", [ONE, DONE, FAILED, *ending(ONE)], "step 2 fails"),
        (IN_TURNS, "bound", [ONE, DONE, FAILED, *ending(ONE)], None),
    ],
)
def test_a_verdict(steps, access, on_mount, expected):
    first = [ONE, TWO, BOTH] if steps == TOGETHER else [ONE, DONE, TWO]
    found = fault(Plan("sqlite+sqlite", 2, access, parse(steps)), first + ending(BOTH), on_mount)
    assert (found and " ".join(found.split()[:3])) == expected
