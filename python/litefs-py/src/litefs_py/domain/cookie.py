"""Encodes a token as a signed, short-lived cookie or header of bounded size. A forged, expired or oversized one is ignored.

The format is `1.<Unix time>.<database>:<hex transaction number>&….<signature>`. The signature prevents users from
making a node wait for transactions that will never exist. The age and size limits keep a stale cookie cheap.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Iterable
from urllib.parse import quote, unquote

from litefs_py.domain.position import Token

VERSION = "1"
# Clients without cookies get the same value in this header, and send it back in it.
HEADER = "Litefs-Position"
# Browsers store up to 4096 bytes per cookie. Databases beyond these limits are left out.
LONGEST = 1024
MOST_DATABASES = 8
# A follower normally lags by milliseconds. One that lags by this many seconds reports it in its health check.
MAX_AGE = 60
# Clocks of nodes may differ by this much.
CLOCK_SKEW = 30


def sign(token: Token, key: bytes, now: float) -> str:
    """Returns the cookie's value, or an empty string if the token has nothing to store."""
    parts: list[str] = []
    for name, txid in sorted(token.items()):
        part = f"{quote(name, safe='').replace('.', '%2E')}:{txid:x}"
        if len(parts) < MOST_DATABASES and len("&".join([*parts, part])) <= LONGEST - 64:
            parts.append(part)
    if not parts:
        return ""
    text = f"{VERSION}.{int(now)}.{'&'.join(parts)}"
    return f"{text}.{_signature(text, key)}"


def read(value: str, keys: list[bytes], now: float) -> Token | None:
    """Returns the token of an unexpired cookie that one of the keys has signed, and otherwise None."""
    if len(value) > LONGEST or not value.isascii():
        return None
    text, _, signature = value.rpartition(".")
    if not any(hmac.compare_digest(_signature(text, key), signature) for key in keys):
        return None
    fields = text.split(".")
    if len(fields) != 3 or fields[0] != VERSION:
        return None
    try:
        made = int(fields[1])
        pairs = [part.split(":") for part in fields[2].split("&")]
        token = Token({unquote(name): int(txid, 16) for name, txid in pairs})
    except ValueError:
        return None
    return token if -CLOCK_SKEW <= now - made <= MAX_AGE + CLOCK_SKEW else None


def read_all(values: Iterable[str], keys: list[bytes], now: float) -> Token:
    """Returns a token that covers all valid values, such as those of a request's cookie and header."""
    token = Token()
    for value in values:
        token = token.joined(read(value, keys, now) or {})
    return token


def _signature(text: str, key: bytes) -> str:
    digest = hmac.new(key, b"litefs-py cookie\0" + text.encode(), hashlib.sha256).digest()
    return base64.urlsafe_b64encode(digest[:18]).decode()
