"""Reads and writes the position cookie and the header that stands in for it, for both ASGI and WSGI."""

from __future__ import annotations

import secrets
import time

from litefs_py import SettingsError, Token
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

    def read(self, cookies: str, position: str = "") -> Token:
        """Returns the token in the headers `Cookie` and `Litefs-Position`, which is empty if neither has a valid one."""
        if not self.on:
            return Token()
        values = [position]
        for pair in cookies.split(";") if len(cookies) <= _LONGEST_HEADER else ():
            name, _, value = pair.strip().partition("=")
            if name == self.settings.cookie_name:
                values.append(value.strip('"'))
        return cookie.read_all(values, self._keys, time.time())

    def write(self, written: Token, before: Token, secure: bool) -> list[tuple[str, str]]:
        """Returns the response headers for the positions of the written databases."""
        value = written and cookie.sign(before.joined(written), self._keys[0], time.time())
        if not value:
            return []
        end = "; Secure" if secure else ""
        age = self.settings.cookie_max_age
        text = f"{self.settings.cookie_name}={value}; Max-Age={age}; Path=/; HttpOnly; SameSite=Lax{end}"
        return [("Set-Cookie", text), (cookie.HEADER, value)]
