"""Whether cost grows faster than the work: each case at one size, and at ten times that size."""

import sys
from dataclasses import dataclass

import growth_content
import growth_databases
import growth_interfaces
import growth_names
from common import Bench, Skipped
from growth_case import Case, Cost
from table import number

FACTOR = 10

CASES = {
    case.name: case
    for module in (growth_databases, growth_content, growth_names, growth_interfaces)
    for case in module.CASES
}


@dataclass(frozen=True)
class GrowthRow:
    case: Case
    size: int
    small: Cost
    large: Cost

    HEADINGS = ("case", "sizes", "what", "unit", "at 1", f"at {FACTOR}", "ratio", "goal")

    def cells(self) -> list[str]:
        small, large = self.small.value, self.large.value
        return [
            self.case.name, f"{self.size:,} and {FACTOR * self.size:,} {self.case.counts}",
            self.large.what, self.large.unit, number(small), number(large),
            number(large / small) if small > 0 else "", self.large.goal,
        ]  # fmt: skip

    def kept(self) -> dict[str, object]:
        return {
            "case": self.case.name, "size": self.size, "what": self.large.what, "unit": self.large.unit,
            "values": [self.small.value, self.large.value], "goal": self.large.goal,
        }  # fmt: skip


def costs(bench: Bench, case: Case, size: int) -> list[Cost]:
    print(f"  {case.name}, {size:,} {case.counts}", file=sys.stderr, flush=True)
    found = []
    try:
        for cost in case.measure(bench, size):
            print(f"    {cost.what}: {number(cost.value)} {cost.unit}", file=sys.stderr, flush=True)
            found.append(cost)
    finally:
        bench.remove_cluster()
    return found


def growth(bench: Bench) -> None:
    options, skipped = bench.options, []
    for name in options.cases or CASES:
        case = CASES[name]
        size = options.size or (case.quick_size if options.quick else case.size)
        try:
            pairs = zip(costs(bench, case, size), costs(bench, case, FACTOR * size), strict=True)
            bench.rows += [GrowthRow(case, size, small, large) for small, large in pairs]
        except Skipped as reason:
            skipped.append(f"{name}: {reason}")
    if skipped:
        raise Skipped("; ".join(skipped))
