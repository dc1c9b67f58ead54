"""Classifies SQLite's errors and statements.

`code_of` finds an error's result code, also on Python 3.10, which provides only the message.

The functions from `first_word` on judge a statement by its text. Five of them sound alike, but each
answers its own question:

- `is_read`: outside a transaction, does it commit nothing?
- `only_reads`: inside a transaction, does it work without the write lock?
- `may_write`: may it write, or begin a transaction that may? Then the node's role matters.
- `changes_rows`: does Python's `sqlite3` begin an implicit transaction for it?
- `writes_rows`: does it insert, update or delete?

| Statement           | is_read | only_reads | may_write | changes_rows | writes_rows |
|---------------------|---------|------------|-----------|--------------|-------------|
| SELECT, ROLLBACK    | yes     | yes        |           |              |             |
| BEGIN               | yes     |            | yes       |              |             |
| SAVEPOINT           | yes     | yes        | yes       |              |             |
| RELEASE             |         | yes        | yes       |              |             |
| COMMIT              |         | yes        |           |              |             |
| INSERT              |         |            | yes       | yes          | yes         |
| WITH … SELECT       |         | yes        | yes       |              |             |
| WITH … INSERT       |         |            | yes       |              | yes         |
| CREATE TABLE        |         |            | yes       |              |             |

The sets of keywords are at the end of the file.
"""

from __future__ import annotations

import re
import sqlite3
import sys
from enum import IntEnum


class Code(IntEnum):
    """The primary result codes of SQLite that this package handles."""

    BUSY = 5
    LOCKED = 6
    READONLY = 8
    IOERR = 10
    CORRUPT = 11
    CANTOPEN = 14
    PROTOCOL = 15


BUSY_SNAPSHOT = 5 | 2 << 8
IOERR_WRITE = 10 | 3 << 8

_MESSAGES = {
    "database is locked": Code.BUSY,
    "database table is locked": Code.LOCKED,
    "attempt to write a readonly database": Code.READONLY,
    "disk I/O error": Code.IOERR,
    "unable to open database file": Code.CANTOPEN,
    "locking protocol": Code.PROTOCOL,
    "database disk image is malformed": Code.CORRUPT,
}


def code_of(error: BaseException) -> Code | None:
    """Returns the error's primary result code if `Code` has it."""
    extended = getattr(error, "sqlite_errorcode", None)
    if extended is None:
        # The holder of the lock may have been appended to the message.
        message = str(error).partition(": ")[0]
        return _MESSAGES.get(message) if isinstance(error, sqlite3.Error) else None
    try:
        return Code(extended & 0xFF)
    except ValueError:
        return None


def could_not_write(error: BaseException) -> bool:
    """Returns whether a file write failed, rather than a read, sync or delete. Always false on Python 3.10."""
    return getattr(error, "sqlite_errorcode", None) == IOERR_WRITE


def first_word(statement: str) -> str:
    """Returns the statement's first word in upper case. Comments do not count."""
    found = _WORD.match(statement) or _WORD.match(_after_comments(statement))
    return found[0].upper() if found else ""


def is_read(statement: str) -> bool:
    """Whether a statement outside a transaction commits nothing."""
    word = first_word(statement)
    return not _pragma_writes(statement) if word == "PRAGMA" else word in _READS


def changes_rows(statement: str) -> bool:
    """Returns whether `sqlite3` implicitly begins a transaction before this statement.

    Such a statement changes rows. Its text has to tell, because with RETURNING `total_changes`
    increases only after the last row was fetched.
    """
    # Before Python 3.11, `sqlite3` does not look past a comment (gh-79579).
    is_seen = sys.version_info >= (3, 11) or statement.lstrip()[:1].isalpha()
    return is_seen and first_word(statement) in _WRITES


def writes_rows(statement: str) -> bool:
    """Returns whether the statement inserts, updates or deletes, also after a WITH clause."""
    word = first_word(statement)
    if word == "WITH":
        return _CHANGES.search(_QUOTED.sub(" ", statement)) is not None
    return word in _WRITES


def may_write(statement: str) -> bool:
    """Returns whether the statement may write, or begins a transaction that may."""
    return first_word(statement) not in _ONLY_READS or _pragma_writes(statement)


def only_reads(statement: str) -> bool:
    """Returns whether the statement needs no write lock inside a transaction. In doubt, it returns false."""
    word = first_word(statement)
    if word == "WITH":
        return not writes_rows(statement)
    return not _pragma_writes(statement) if word == "PRAGMA" else word in _WITHOUT_LOCK


def sets_pragma(statement: str) -> str | None:
    """Returns the lower-case name of the PRAGMA that the statement sets, or None."""
    found = _PRAGMA.match(_after_comments(statement))
    return found[1].lower() if found and found[2] is not None else None


def ends_transaction(statement: str) -> bool:
    """Returns whether the statement is COMMIT or ROLLBACK, other than ROLLBACK TO a savepoint."""
    if first_word(statement) not in ("COMMIT", "END", "ROLLBACK"):
        return False
    return "TO" not in _QUOTED.sub(" ", statement).upper().split()


def belongs_outside(statement: str) -> bool:
    """Returns whether the statement fails or has no effect inside a transaction."""
    word = first_word(statement)
    if word != "PRAGMA":
        return word in ("VACUUM", "ATTACH", "DETACH")
    found = _PRAGMA.match(_after_comments(statement))
    return found is not None and found[1].lower() in _PRAGMAS_OUTSIDE


def dropped_table(statement: str) -> str | None:
    """Returns the name of the table that the statement drops, or None."""
    found = _DROP_TABLE.match(_after_comments(statement))
    if found is None:
        return None
    name = found[1]
    if name[0] in "\"`'[":
        end = "]" if name[0] == "[" else name[0]
        return name[1:-1].replace(end * 2, end)
    return name


def _after_comments(statement: str) -> str:
    found = _LEADING_COMMENTS.match(statement)
    return statement[found.end() :] if found else statement


def _pragma_writes(statement: str) -> bool:
    """Whether it is a PRAGMA that changes the file, and not only the connection."""
    found = _PRAGMA.match(_after_comments(statement))
    if found is None:
        return False
    name = found[1].lower()
    # This is the "=" or "(" that introduces a value.
    value = found[2]
    return name in _PRAGMAS_THAT_WRITE or (name in _PRAGMAS_THAT_SET and value is not None)


# For `may_write`: these neither write nor begin a transaction, as BEGIN and SAVEPOINT do.
_ONLY_READS = {"SELECT", "PRAGMA", "EXPLAIN", "VALUES", "ROLLBACK", "COMMIT", "END"}
# For `is_read`: these commit nothing, unlike COMMIT, END and RELEASE.
_READS = {"SELECT", "PRAGMA", "EXPLAIN", "BEGIN", "SAVEPOINT", "ROLLBACK", "VALUES"}
# For `only_reads`: these take no write lock, as BEGIN IMMEDIATE does.
_WITHOUT_LOCK = {
    "SELECT", "PRAGMA", "EXPLAIN", "VALUES", "SAVEPOINT", "RELEASE", "ROLLBACK", "COMMIT", "END",
}  # fmt: skip
# For `belongs_outside`.
_PRAGMAS_OUTSIDE = {
    "foreign_keys", "journal_mode", "synchronous", "temp_store", "wal_checkpoint",
}  # fmt: skip
_WORD = re.compile(r"[A-Za-z]+")
_COMMENT = r"--[^\n]*|/\*.*?\*/"
_LEADING_COMMENTS = re.compile(rf"(?:\s+|{_COMMENT})+", re.DOTALL)
# Strings, quoted names and comments, whose words are not keywords.
_QUOTED = re.compile(rf"""'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*\]|{_COMMENT}""", re.DOTALL)
# For `writes_rows`: the verb after a WITH clause. REPLACE alone is also a function.
_CHANGES = re.compile(r"\b(INSERT|UPDATE|DELETE|REPLACE\s+INTO)\b", re.IGNORECASE)
_DROP_TABLE = re.compile(
    r"""\s*DROP\s+TABLE\s+(?:IF\s+EXISTS\s+)?(?:\w+\s*\.\s*)?"""
    r"""("(?:[^"]|"")+"|`(?:[^`]|``)+`|'(?:[^']|'')+'|\[[^]]+\]|\w+)""",
    re.IGNORECASE,
)
_PRAGMA = re.compile(r"\s*PRAGMA\s+(?:\w+\s*\.\s*)?(\w+)\s*([=(])?", re.IGNORECASE)
# These pragmas always write the file.
_PRAGMAS_THAT_WRITE = {"incremental_vacuum", "optimize"}
# These write it only when they are given a value.
_PRAGMAS_THAT_SET = {
    "application_id", "auto_vacuum", "encoding", "journal_mode", "schema_version", "user_version",
}  # fmt: skip
_WRITES = {"INSERT", "UPDATE", "DELETE", "REPLACE"}
