import threading

import pytest
from litefs_fastapi.transaction import Transaction


@pytest.fixture
def may_be_idle(monkeypatch):
    """No transaction counts as idle until this event is set. On a busy machine, any two statements can be far apart."""
    allowed, let_go = threading.Event(), Transaction.let_go
    monkeypatch.setattr(Transaction, "let_go", lambda self: allowed.is_set() and let_go(self))
    return allowed
