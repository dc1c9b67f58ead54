"""Which exceptions of an application mean that nothing was committed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from litefs_py import NotPrimaryError, SerializationFailure
from litefs_py.framework import SAFE_TO_REPEAT, forwarding
from litefs_py.framework.writes import Written


def safe_to_repeat(error: BaseException | None) -> BaseException | None:
    """Finds an error of `SAFE_TO_REPEAT` in the chain, because SQLAlchemy and others wrap exceptions."""
    found = [one for one in _chain(error) if isinstance(one, SAFE_TO_REPEAT)]
    # `NotPrimaryError` is preferred, because only it names the node to forward to.
    refused = (one for one in found if isinstance(one, NotPrimaryError))
    return next(refused, found[0] if found else None)


def behind_error_page(status: int, written: Written) -> BaseException | None:
    """Returns the error that a 500 stands for, if it allows a retry. Flask and others catch exceptions themselves."""
    return safe_to_repeat(written.last_error) if status == 500 and not written.committed else None


def runs_again(
    error: BaseException | None, written: Written, headers: Iterable[tuple[bytes, bytes]]
) -> bool:
    """Returns whether an idempotent request lost the race for its first write, and can be repeated with the write lock."""
    was_overtaken = isinstance(error, SerializationFailure) and not written
    return was_overtaken and written.is_idempotent and not forwarding.has_body(list(headers))


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        yield error
        seen.add(id(error))
        error = error.__cause__ or getattr(error, "orig", None)
