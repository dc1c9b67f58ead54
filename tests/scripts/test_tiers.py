"""The cases of a grid that CI runs."""

from itertools import combinations, product

import pytest

from harness.tiers import pairs, singles


@pytest.mark.parametrize(("grid", "strength", "count"), [(singles, 1, 4), (pairs, 2, 8)])
def test_few_cases_cover_a_grid_and_the_others_are_slow(grid, strength, count):
    values = {"mode": "abcd", "role": "ef", "restart": "gh"}
    names, cases = grid(**values).args
    quick = [case.values for case in cases if not case.marks]
    assert names == list(values)
    assert [case.values for case in cases] == list(product(*values.values()))
    assert {mark.name for case in cases for mark in case.marks} == {"slow"}
    assert len(quick) == count
    for case in cases:
        for together in combinations(case.values, strength):
            assert any(set(together) <= set(one) for one in quick), together
