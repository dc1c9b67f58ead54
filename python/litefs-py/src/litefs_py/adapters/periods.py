"""Lets one of the machines that all start a periodic job run it."""

from __future__ import annotations

import os
import uuid
from contextlib import closing
from typing import TYPE_CHECKING

from litefs_py.adapters.connection import Connection, connect
from litefs_py.domain.errors import NotPrimaryError

if TYPE_CHECKING:
    from litefs_py.adapters.mount import Mount

# How many periods of each job are remembered.
PERIODS_MAX = 1000

_CREATE = """
CREATE TABLE IF NOT EXISTS litefs_py_periods(
    id INTEGER PRIMARY KEY, job TEXT NOT NULL, period TEXT NOT NULL, caller TEXT NOT NULL, UNIQUE (job, period)
)
"""
_INSERT = (
    "INSERT OR IGNORE INTO litefs_py_periods(job, period, caller) VALUES (:job, :period, :caller)"
)
_PRUNE = """
DELETE FROM litefs_py_periods
WHERE id IN (SELECT id FROM litefs_py_periods WHERE job = :job ORDER BY id DESC LIMIT -1 OFFSET :kept)
"""
_SELECT = "SELECT caller = :caller FROM litefs_py_periods WHERE job = :job AND period = :period"


def claim_period(
    database: str | os.PathLike[str], job: str, period: str, *, mount: Mount | None = None
) -> bool:
    """Returns True to the first caller in the cluster that names this job and this period, and False to all others.

    `period` is any text that names it, such as a date. The claims are kept in the table `litefs_py_periods`, and
    `database` and `mount` are those of `connect`. A node that cannot write, such as a replica of LiteFS, gets False.
    Without a quorum, it raises the errors of `run_in_transaction`.
    """
    values = {"job": job, "period": period, "caller": uuid.uuid4().hex, "kept": PERIODS_MAX}

    def claim(connection: Connection) -> bool:
        for statement in (_CREATE, _INSERT, _PRUNE):
            connection.execute(statement, values)
        return bool(connection.execute(_SELECT, values).fetchall()[0][0])

    try:
        with closing(connect(database, mount=mount)) as connection:
            # After a commit with an unknown outcome, the next attempt recognises its own row.
            return connection.run_in_transaction(claim, retry_unknown=True)
    except NotPrimaryError:
        return False
