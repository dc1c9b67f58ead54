"""The cookie, or the header, that carries a `Token` to the next request: signs it, verifies it, and waits for it."""

from litefs_py.adapters.client_position import after_writes, after_writes_async, reach, reach_async
from litefs_py.domain.cookie import HEADER, read, read_all, sign

__all__ = [
    "HEADER",
    "after_writes",
    "after_writes_async",
    "reach",
    "reach_async",
    "read",
    "read_all",
    "sign",
]
