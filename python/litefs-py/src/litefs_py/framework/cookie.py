"""Signs and verifies the cookie, or the header, that carries a `Token` to the next request."""

from litefs_py.domain.cookie import HEADER, read, read_all, sign

__all__ = ["HEADER", "read", "read_all", "sign"]
