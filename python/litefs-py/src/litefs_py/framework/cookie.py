"""Signs and verifies the cookie that carries a `Token` to the next request."""

from litefs_py.domain.cookie import read, sign

__all__ = ["read", "sign"]
