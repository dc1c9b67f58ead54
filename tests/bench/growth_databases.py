"""Many connections to a database, and large databases: cases of the part `growth`."""

from growth_case import Case

CASES: list[Case] = []
