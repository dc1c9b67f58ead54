"""Which cases run in CI.

A case with the marker `slow` is deselected by default. `pytest -m slow` selects only those, and `-m ""` selects all.

    @pairs(mode=["wal", "delete"], how=["kill", "stop"], role=["leader", "follower"])
    @pytest.mark.parametrize("rounds", [5, slow(500)])
"""

from itertools import combinations, product

import pytest


def slow(*values, id=None):
    """A case of `parametrize` that CI leaves out."""
    return pytest.param(*values, marks=pytest.mark.slow, id=id)


def covering(sizes, strength):
    """Chooses rows of indexes, so that each combination of the values of any `strength` parameters is in one."""
    rows = {row: set(combinations(enumerate(row), strength)) for row in product(*map(range, sizes))}
    missing, chosen = set().union(*rows.values()), []
    while missing:
        chosen.append(max(rows, key=lambda row: len(rows[row] & missing)))
        missing -= rows[chosen[-1]]
    return chosen


def grid(parameters, strength):
    values = [list(one) for one in parameters.values()]
    sizes = [len(one) for one in values]
    quick = covering(sizes, min(strength, len(sizes)))
    cases = []
    for row in product(*map(range, sizes)):
        case = [one[index] for one, index in zip(values, row, strict=True)]
        cases.append(pytest.param(*case) if row in quick else slow(*case))
    return pytest.mark.parametrize(list(parameters), cases)


def pairs(**parameters):
    """Parametrizes with the whole grid. In CI, each value meets each value of every other parameter at least once."""
    return grid(parameters, 2)


def singles(**parameters):
    """Parametrizes with the whole grid. In CI, each value is used at least once."""
    return grid(parameters, 1)
