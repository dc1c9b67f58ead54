"""Reads and writes the headers of the position cookie, for both ASGI and WSGI."""

from __future__ import annotations

import secrets
import time

from litefs_py import Mount, NodeDown, SettingsError, Token
from litefs_py.framework import AppSettings, cookie

# A longer `Cookie` header is ignored.
_LONGEST_HEADER = 16384
_DEV_SECRET = secrets.token_hex()


class Cookies:
    """Reads tokens from requests, and writes them to responses."""

    def __init__(self, settings: AppSettings) -> None:
        self.settings = settings
        self.on = settings.enabled and settings.read_your_writes
        # A development node has no peers, so a random secret is enough.
        secret = settings.secret or (_DEV_SECRET if settings.dev else "")
        if self.on and not secret:
            raise SettingsError(
                "secret (LITEFS_SECRET): the cookie has to be signed; set a secret that all nodes share, or set "
                "read_your_writes=False"
            )
        self._keys = [secret.encode()]

    def read(self, header: str) -> Token:
        """Returns the token in a `Cookie` header, which is empty if there is no valid cookie."""
        if not self.on or len(header) > _LONGEST_HEADER:
            return Token()
        for pair in header.split(";"):
            name, _, value = pair.strip().partition("=")
            if name == self.settings.cookie_name:
                return cookie.read(value.strip('"'), self._keys, time.time()) or Token()
        return Token()

    def write(self, mount: Mount, names: set[str], before: Token, secure: bool) -> str | None:
        """Returns a `Set-Cookie` header for the written databases, or None if there are none."""
        if not self.on or not names:
            return None
        try:
            now = mount.token(*names)
        except NodeDown:
            # The write was committed, but its position is unknown.
            return None
        value = cookie.sign(before.joined(now), self._keys[0], time.time())
        if not value:
            return None
        end = "; Secure" if secure else ""
        age = self.settings.cookie_max_age
        return f"{self.settings.cookie_name}={value}; Max-Age={age}; Path=/; HttpOnly; SameSite=Lax{end}"
