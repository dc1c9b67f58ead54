"""Reads and writes the interface lists of releases, and compares one with the current program. It uses only the
standard library, because python/ uses it too.

A list has names with facts. A fact in WIDER may change in the compatible direction. All other facts must stay the
same.
"""

import json
from pathlib import Path

RELEASED = Path(__file__).resolve().parents[1] / "fixtures" / "released"


def at_least(old, new):
    return set(old or []) <= set(new or [])


# The facts that may change, each with a function that says whether the change is compatible. None means that the
# fact is absent.
WIDER = {
    # An input may accept more, but not less.
    "takes": at_least,
    "choices": lambda old, new: new is None or (old is not None and at_least(old, new)),
    # The type of a NixOS option may gain alternatives at the end of its innermost list.
    "type": lambda old, new: (old or "").rstrip(")") in (new or ""),
    "required": lambda old, new: bool(old) or not new,
    # This is only shown to people.
    "called": lambda old, new: True,
    "many": lambda old, new: bool(new) or not old,
    "short": lambda old, new: old in (None, new),
    "variable": lambda old, new: old in (None, new),
    # A response must keep the fields that were always present, and may get no new types that clients cannot read.
    "answers": lambda old, new: at_least(new, old),
    "always": lambda old, new: bool(new) or not old,
    "labels": at_least,
    "content": at_least,
    "caught as": at_least,
}


def above(name, offer):
    """Returns the parent of a name, or None at the top level."""
    longest = (name[:end] for end in range(len(name) - 1, 0, -1) if name[end] in " .([{/")
    return next((one for one in longest if one in offer), None)


def is_named_now(name, facts, new):
    """Whether a function that took any keyword (`**options`) lists them by now."""
    function = name.partition("(")[0]
    return facts.get("kind") == "var keyword" and any(
        other.startswith(f"{function}(") and told.get("kind") == "keyword only"
        for other, told in new.items()
    )


def lost(old, new):
    """Returns a line for each item that is gone or has become narrower."""
    problems = []
    for name, facts in old.items():
        if name not in new:
            # An item is not reported if its parent is gone too.
            if above(name, old) in (None, *new) and not is_named_now(name, facts, new):
                problems.append(f"{name}: is gone")
            continue
        for fact in sorted(facts.keys() | (new[name].keys() & WIDER.keys())):
            value, now = facts.get(fact), new[name].get(fact)
            if value != now and not (fact in WIDER and WIDER[fact](value, now)):
                problems.append(f"{name}: {fact} was {json.dumps(value)}, is {json.dumps(now)}")
    for name, facts in new.items():
        if name not in old and facts.get("required") and above(name, new) in (None, *old):
            problems.append(f"{name}: is new and required, so what worked without it fails")
    return problems


def read(path):
    return json.loads(path.read_text())


def write(path, offer):
    """Writes one item on each line, so that the diff of two releases is readable."""
    path.parent.mkdir(parents=True, exist_ok=True)
    lines = [f" {json.dumps(name)}: {json.dumps(facts)}" for name, facts in sorted(offer.items())]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
