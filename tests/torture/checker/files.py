"""Judges what the writers of ordinary files recorded, against what the files hold.

An operation that failed, or never ended, may be there or not: its draft is published late only if nobody has changed
the file meanwhile. So only what was acknowledged is demanded. Every write leaves a trace that no later write covers, or
is read by the next holder of a lock. What the writers read without a lock is not judged, because a node shows its own
drafts.
"""

from collections import Counter

from checker.operations import Anomaly, RunningMaximum

# Everything is written in cells of so many bytes.
CELL = 16
EMPTY = "\0" * CELL
# An anomaly shows so many of its operations.
SHOWN = 5


def cell(value):
    return f"{value:<{CELL - 1}}\n"


def cells(text):
    return [text[at : at + CELL] for at in range(0, len(text), CELL)]


def name_of(op):
    return f"{op.wid}-{op.n}"


def acknowledged(operations):
    return [op for op in operations if op.status == "ok"]


def found(kind, what, wrong):
    """One anomaly for all the wrong operations or values, if there are any."""
    return [Anomaly(kind, f"{len(wrong)} {what}", wrong[:SHOWN])] if wrong else []


def end_with_machines(operations, losses):
    """An operation that never ended was over when its machine was lost. `losses` has the times of each node."""
    for op in operations:
        if op.end is None:
            op.end = min((at for at in losses.get(op.node, ()) if at > op.begin), default=None)


def check_files(operations, is_whole):
    """no-lost-ack: each acknowledged file is there, and none is there in part."""
    lost = [op for op in acknowledged(operations) if name_of(op) not in is_whole]
    wrong = [name for name, whole in is_whole.items() if not whole]
    return found("lost", "files", lost) + found("garbled", "files", wrong)


def check_appends(operations, text):
    """no-lost-ack: each acknowledged line is in the log, and no line is there twice or in part."""
    lines = Counter(cells(text))
    written = {cell(name_of(op)) for op in operations}
    lost = [op for op in acknowledged(operations) if cell(name_of(op)) not in lines]
    return [
        *found("lost", "lines", lost),
        *found("duplicated", "lines", [line for line, count in lines.items() if count > 1]),
        *found("garbled", "lines", [repr(line) for line in lines if line not in written]),
    ]


def check_order(operations, text):
    """newest-wins: no line stands behind an acknowledged line whose append began after its own had ended."""
    written = {cell(name_of(op)): op for op in operations}
    newest, late = None, []
    for op in filter(None, map(written.get, cells(text))):
        if newest and op.end is not None and op.end < newest.begin:
            late.append(f"{op} stands behind {newest}")
        if op.status == "ok" and (newest is None or op.begin > newest.begin):
            newest = op
    return found("late", "lines", late)


def missing_cells(operations, text):
    """The acknowledged operations whose cell does not have their name."""
    there = dict(enumerate(cells(text)))
    return [op for op in acknowledged(operations) if there.get(op.op["at"]) != cell(name_of(op))]


def check_ranges(operations, text):
    """newest-wins: each cell has one writer, so every acknowledged cell keeps its value, whatever the other nodes
    publish around it. Any other cell is empty, or has what its writer wrote."""
    written = {op.op["at"]: cell(name_of(op)) for op in operations}
    wrong = [
        f"{value!r} in cell {at}"
        for at, value in enumerate(cells(text))
        if value not in (EMPTY, written.get(at))
    ]
    lost = missing_cells(operations, text)
    return found("lost", "ranges", lost) + found("garbled", "ranges", wrong)


def check_written_back(operations, due, text):
    """written-back: what was written before the time `due` is there, although nothing was synced or closed."""
    early = [op for op in acknowledged(operations) if op.end < due]
    return found("not written back", "cells", missing_cells(early, text))


def check_counter(operations, final):
    """lock-protects: no value is acknowledged twice, and the counter never goes back behind an acknowledged one.
    It may skip values, because a holder may see an increment that failed."""
    given = acknowledged(operations)
    times = Counter(op.value for op in given)
    highest = RunningMaximum((op.end, op.value) for op in given)
    twice = sorted((op for op in given if times[op.value] > 1), key=lambda op: op.value)
    back = [op for op in given if (top := highest.before(op.begin)) and op.value < top[0]]
    return [
        *found("duplicated", "values of the counter", twice),
        *found("went back", "values of the counter", back),
        *found("lost", f"values above the last, {final}", [op for op in given if op.value > final]),
    ]
