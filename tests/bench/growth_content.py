"""The content of large files, and what a long run writes: cases of the part `growth`."""

from growth_case import Case

CASES: list[Case] = []
