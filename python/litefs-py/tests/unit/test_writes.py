"""Which work of a connection counts as committed."""

from contextlib import closing

import pytest
from litefs_py import QuorumLost, connect
from litefs_py.framework import writes

ORDER = "INSERT INTO orders VALUES (1)"


@pytest.fixture
def connection(tmp_path):
    with closing(connect(tmp_path / "app.db", enabled=False)) as opened:
        opened.execute("CREATE TABLE orders(x)")
        yield opened


def test_a_write_counts_from_its_commit_and_in_all_enclosing_blocks(connection):
    with writes.watching() as outer, writes.watching() as inner:
        connection.execute(ORDER)
        assert not inner.committed
        connection.commit()
    assert outer == inner == {"app.db"}
    assert (outer.committed, inner.committed) == (True, True)


def test_a_refused_commit_does_not_count(connection, refuse):
    refuse(connection, "COMMIT")
    with writes.watching() as written, pytest.raises(QuorumLost), connection:
        connection.execute(ORDER)
    assert not written.committed


def test_executemany_without_a_transaction_may_have_committed_some_rows(connection, refuse):
    connection.isolation_level = None
    refuse(connection, "INSERT")
    with writes.watching() as written, pytest.raises(QuorumLost):
        connection.executemany(ORDER, [(), ()])
    assert written.committed


def test_a_function_that_has_committed_is_not_run_again(connection):
    def work(connection):
        connection.executescript(ORDER)
        raise QuorumLost("there is no leader")

    with pytest.raises(QuorumLost):
        connection.run_in_transaction(work, timeout=1)
    assert connection.execute("SELECT count(*) FROM orders").fetchone() == (1,)
