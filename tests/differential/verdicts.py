"""Judges the outcomes of a plan on the mount by those in a local directory.

The two agree, or else a call fails in one of them, and nothing that the mount has acknowledged is missing. A mount that
refuses everything would pass that, so a program that has the file to itself has to succeed wherever it does on a disk.
"""

from plans import COPIER_CALLS, Plan
from runs import END
from users import Outcome

READS = ("read", "copy", "copy_file")
# A user has no connection after these.
CLOSING = ("close", "kill", "bring", "flip", *COPIER_CALLS)


def is_final_read(plan: Plan, index: int) -> bool:
    return index >= len(plan.steps) and END[index - len(plan.steps)].call == "read"


def first_loss(plan: Plan, outcomes: list[Outcome]) -> int | None:
    """The first step that reads without finding all acknowledged entries. At the end, an error counts as that too."""
    acknowledged: set[int] = set()
    for index, (step, outcome) in enumerate(zip(plan.steps + END, outcomes, strict=True)):
        if step.call not in READS:
            acknowledged.update(outcome.keys)
        elif outcome.error is None or is_final_read(plan, index):
            if not acknowledged <= set(outcome.keys):
                return index
    return None


def first_difference(on_disk: list[Outcome], on_mount: list[Outcome]) -> int | None:
    both = enumerate(zip(on_disk, on_mount, strict=False))
    return next((index for index, (one, other) in both if not one.agrees_with(other)), None)


def is_alone(plan: Plan, index: int) -> bool:
    """Whether the user of this step has the whole directory, and nobody else has used the file since it connected."""
    steps = plan.steps + END
    connected: set[str] = set()
    disturbed: set[str] = set()
    for at, step in enumerate(steps[: index + 1]):
        if step.user not in connected:
            disturbed.discard(step.user)
        connected.add("export" if step.call == "export" else step.user)
        if len(connected) > 1:
            disturbed |= connected
        if step.call in CLOSING and at < index:
            connected.discard(step.user)
    user = steps[index].user
    return user not in disturbed and (user, plan.access) != ("b", "bound")


def must_succeed(plan: Plan, on_disk: list[Outcome], so_far: list[Outcome]) -> bool:
    """Whether the step after those whose outcomes on the mount are `so_far` has to succeed there."""
    index = len(so_far)
    is_same = first_difference(on_disk, so_far) is None and on_disk[index].error is None
    return is_final_read(plan, index) or (is_same and is_alone(plan, index))


def fault(plan: Plan, on_disk: list[Outcome], on_mount: list[Outcome]) -> str | None:
    """Says what the mount has done wrong, for a plan that loses nothing on a disk."""
    if (index := first_loss(plan, on_mount)) is not None:
        return f"step {index} lacks entries that were acknowledged"
    if (index := first_difference(on_disk, on_mount)) is None:
        return None
    if on_mount[index].error is None and on_disk[index].error is None:
        return f"step {index} succeeds with another result than on a disk"
    if on_mount[index].error and must_succeed(plan, on_disk, on_mount[:index]):
        return f"step {index} fails although its program has the file to itself"
    return None


def table(plan: Plan, on_disk: list[Outcome], on_mount: list[Outcome]) -> str:
    lines = [str(plan)]
    for index, (step, one, other) in enumerate(
        zip(plan.steps + END, on_disk, on_mount, strict=True)
    ):
        difference = "" if one.agrees_with(other) else f"    ON A DISK: {one}"
        lines.append(f"{index:3} {step!s:13} {other}{difference}")
    return "\n".join(lines)
