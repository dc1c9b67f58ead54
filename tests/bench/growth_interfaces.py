"""The command line and the HTTP API, with many applications and many databases: cases of the part `growth`."""

from growth_case import Case

CASES: list[Case] = []
