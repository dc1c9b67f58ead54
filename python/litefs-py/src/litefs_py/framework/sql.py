"""For database backends: preparing and reopening connections, and classifying statements and errors."""

from litefs_py.adapters.connection import into_wal, prepare
from litefs_py.adapters.group_commit import GroupConnection, GroupCursor
from litefs_py.adapters.reconnection import (
    ReopenReason,
    catch_up,
    reason_to_reopen,
    retain_if_inherited,
)
from litefs_py.adapters.temp_objects import TempObjects
from litefs_py.domain.sqlite_codes import (
    Code,
    belongs_outside,
    changes_rows,
    code_of,
    dropped_table,
    ends_transaction,
    first_word,
    is_read,
    may_write,
    only_reads,
    sets_pragma,
    writes_rows,
)
from litefs_py.usecases.first_write import Reads

__all__ = [
    "Code",
    "GroupConnection",
    "GroupCursor",
    "Reads",
    "ReopenReason",
    "TempObjects",
    "belongs_outside",
    "catch_up",
    "changes_rows",
    "code_of",
    "dropped_table",
    "ends_transaction",
    "first_word",
    "into_wal",
    "is_read",
    "may_write",
    "only_reads",
    "prepare",
    "reason_to_reopen",
    "retain_if_inherited",
    "sets_pragma",
    "writes_rows",
]
