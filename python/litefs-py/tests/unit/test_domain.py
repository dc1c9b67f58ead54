"""Positions, error codes, spelling suggestions, and the generated types."""

import json
import runpy
import sqlite3
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from litefs_py.domain import errors, spelling, sqlite_codes
from litefs_py.domain.position import Position, Token

numbers = st.integers(0, 2**64 - 1)


@given(numbers, numbers)
def test_positions_are_read_as_they_are_written(txid, checksum):
    position = Position(txid, checksum)
    assert Position.parse(str(position)) == position
    assert Position.parse(f"{position}\n") == position


@pytest.mark.parametrize("text", ["", "1/2", "x" * 33, "0" * 16 + "/" + "G" * 16, "0" * 33])
def test_invalid_positions_are_rejected(text):
    with pytest.raises(ValueError, match="not a position"):
        Position.parse(text)


tokens = st.dictionaries(st.sampled_from("abc"), st.integers(0, 99)).map(Token)


@given(tokens, tokens)
def test_joined_tokens_keep_the_higher_position(one, other):
    joined = one.joined(other)
    assert joined == other.joined(one)
    assert set(joined) == set(one) | set(other)
    assert all(joined[n] == max(one.get(n, 0), other.get(n, 0)) for n in joined)


def test_the_generated_types_of_the_answers_are_up_to_date():
    tool = runpy.run_path(str(Path(__file__).parents[3] / "tools/answers.py"))
    assert tool["module"]() == tool["TARGET"].read_text(), "run make generate"


def test_codes_by_number_and_by_message(tmp_path):
    (tmp_path / "x.db").mkdir()
    with pytest.raises(sqlite3.OperationalError) as caught:
        sqlite3.connect(tmp_path / "x.db")
    assert sqlite_codes.code_of(caught.value) is sqlite_codes.Code.CANTOPEN
    # Python 3.10 provides only the message.
    plain = sqlite3.OperationalError("database is locked")
    assert sqlite_codes.code_of(plain) is sqlite_codes.Code.BUSY
    assert sqlite_codes.code_of(sqlite3.OperationalError("no such table: t")) is None
    assert sqlite_codes.code_of(ValueError("database is locked")) is None


@pytest.mark.parametrize(
    ("statement", "reads"),
    [(" select 1", True), ("PRAGMA x", True), ("PRAGMA foreign_keys = ON", True), ("pragma user_version=5", False),
     ("PRAGMA user_version", True), ("PRAGMA main.application_id(7)", False), ("PRAGMA table_info(t)", True),
     ("PRAGMA incremental_vacuum", False), ("ROLLBACK;", True), ("CREATE TABLE t(a)", False),
     ("WITH a AS (SELECT 1) INSERT INTO t SELECT * FROM a", False), ("", False), ("COMMIT", False)],
)  # fmt: skip
def test_statements_are_classified_as_reads_or_writes(statement, reads):
    assert sqlite_codes.is_read(statement) == reads
    # A read needs no check of the node's role. Neither does COMMIT, whose transaction began earlier.
    assert sqlite_codes.may_write(statement) is (not reads and statement != "COMMIT")


@pytest.mark.parametrize(
    ("statement", "reads", "ends", "outside", "dropped"),
    [("WITH a AS (SELECT 1) SELECT * FROM a", True, False, False, None),
     ("WITH a AS (SELECT 1) INSERT INTO t SELECT * FROM a", False, False, False, None),
     ("SAVEPOINT a", True, False, False, None), ("ROLLBACK TO SAVEPOINT a", True, False, False, None),
     ("rollback;", True, True, False, None), ("COMMIT", True, True, False, None), ("", False, False, False, None),
     ("PRAGMA foreign_keys=OFF", True, False, True, None), ("PRAGMA table_info(t)", True, False, False, None),
     ("VACUUM", False, False, True, None), ("INSERT INTO t VALUES (1)", False, False, False, None),
     ('DROP TABLE "a ""b"', False, False, False, 'a "b'), ("drop table if exists main.t", False, False, False, "t"),
     ("DROP TABLE [a b]", False, False, False, "a b"), ("DROP INDEX t", False, False, False, None)],
)  # fmt: skip
def test_statements_are_classified_by_their_effect_on_a_transaction(
    statement, reads, ends, outside, dropped
):
    assert sqlite_codes.only_reads(statement) is reads
    assert sqlite_codes.ends_transaction(statement) is ends
    assert sqlite_codes.belongs_outside(statement) is outside
    assert sqlite_codes.dropped_table(statement) == dropped


def test_the_closest_word_is_suggested():
    assert spelling.nearest("MUONT", ["MOUNT", "API"]) == "MOUNT"
    assert spelling.nearest("api", ["MOUNT", "API"]) == "API"
    assert spelling.nearest("xyz", ["MOUNT", "API"]) is None
    assert "did you mean MOUNT?" in spelling.unknown("MONT", ["MOUNT", "API"])


def test_our_errors_are_sqlite_errors():
    for kind in (errors.NodeDown, errors.QuorumLost, errors.NotPrimaryError):
        assert issubclass(kind, sqlite3.OperationalError)
        assert issubclass(kind, errors.LitefsError)
    assert issubclass(errors.CommitOutcomeUnknown, sqlite3.OperationalError)
    assert issubclass(errors.WaitTimeout, TimeoutError)


@given(st.dictionaries(st.text(min_size=1), st.integers(0, 2**64 - 1)).map(Token))
def test_a_token_passes_through_json_and_text(token):
    assert Token(str(token)) == token
    assert Token(json.loads(json.dumps(token))) == token


@pytest.mark.parametrize(
    "wrong", ["app.db", "app.db:", "app.db:x", ":1", "a:1&", {"a": "1"}, {"a": -1}]
)
def test_what_is_not_a_token_is_refused(wrong):
    with pytest.raises(ValueError, match="not a token"):
        Token(wrong)


@pytest.mark.parametrize(
    ("statement", "reads"),
    [
        ("/* report */ -- monthly\n SELECT*FROM t", True),
        ("WITH a AS (SELECT replace(x, 'update', '') FROM \"delete\") SELECT * FROM a", True),
        ("WITH a AS (SELECT 'x') REPLACE INTO t SELECT * FROM a", False),
        ("/* SELECT */ DELETE FROM t", False),
        ("-- x\nPRAGMA user_version = 3", False),
    ],
)
def test_comments_and_strings_do_not_decide_whether_a_statement_writes(statement, reads):
    assert sqlite_codes.only_reads(statement) is reads
