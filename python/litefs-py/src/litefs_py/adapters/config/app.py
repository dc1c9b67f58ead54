"""The settings of an application, which are the same for every framework.

Django takes them in upper case, as in `LITEFS = {"MOUNT": "/litefs"}`. Other programs pass them as arguments, or as
environment variables such as `LITEFS_MOUNT`. docs/reference/python-settings.md is generated from the descriptions here.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar
from urllib.parse import urlsplit

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    field_validator,
    model_validator,
)

from litefs_py.adapters.folder import USUAL, make_folder
from litefs_py.adapters.http.client import DEFAULT_ENDPOINT
from litefs_py.adapters.mount import DEFAULT_MOUNT, Mount
from litefs_py.domain.cookie import MAX_AGE
from litefs_py.domain.errors import SettingsError
from litefs_py.domain.spelling import unknown
from litefs_py.usecases.forwarding import Rules

Seconds = Annotated[float, Field(gt=0, le=3600)]
Settings = TypeVar("Settings", bound="AppSettings")


class AppSettings(BaseModel):
    """The settings of an application. An unknown name is an error."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    enabled: bool = Field(
        default=True,
        description="Whether there is a node. Without one, the databases are plain SQLite in `folder`.",
    )
    dev: bool = Field(
        default=False,
        description="Starts a cluster of one node in `folder` when the first database is opened. It runs for as "
        "long as a process uses it, also across reloads of a server. Needs Linux with FUSE.",
    )
    dev_engine: Literal["embedded", "litefs"] = Field(
        default="embedded",
        description="The engine of `dev`. `litefs` takes the LiteFS in the wheel, or on PATH.",
    )
    mount: Path = Field(
        default=Path(DEFAULT_MOUNT), description="The mount of this machine's node."
    )
    api: str | list[str] = Field(
        default=DEFAULT_ENDPOINT,
        description="The node's HTTP API, `http://HOST:PORT` or `unix:/run/litefs-py/api.sock`. Further nodes may "
        "follow, for questions about the cluster.",
    )
    token_file: Path | None = Field(
        default=None,
        description="File of the bearer token, for changes over TCP (switchover, import).",
    )
    folder: Path = Field(
        default=Path(USUAL),
        description="Where the databases are without a node, and the cluster of `dev`.",
    )
    busy_timeout: Seconds = Field(
        default=5.0,
        description="How long a statement waits for the write lock, and through a failover.",
    )
    synchronous: Literal["OFF", "NORMAL", "FULL", "EXTRA"] = Field(
        default="NORMAL",
        description="SQLite's setting. On a node, it matters only to an application with `--write-behind=all`.",
    )
    read_your_writes: bool = Field(
        default=True,
        description="Whether a cookie, or the header `Litefs-Position`, makes the next request wait until the node has "
        "what its client wrote.",
    )
    wait_timeout: Seconds = Field(
        default=1.0,
        description="How long a request waits for the position of its cookie. After that, the answer is 503.",
    )
    secret: str | None = Field(
        default=None,
        repr=False,
        description="Signs the cookie: the same on every node, and secret. Django uses `SECRET_KEY` and "
        "`SECRET_KEY_FALLBACKS`. With `dev`, a random one is generated.",
    )
    cookie_name: Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{1,64}$")] = Field(
        default="litefs_position", description="The cookie's name."
    )
    cookie_max_age: Annotated[int, Field(ge=1, le=MAX_AGE)] = Field(
        default=MAX_AGE, description="How long a browser keeps the cookie."
    )
    retry_after: Annotated[int, Field(ge=0, le=3600)] = Field(
        default=1,
        description="The `Retry-After` of a 503, which the middleware answers when the node is down or behind, or "
        "there is no quorum.",
    )
    query_only: bool = Field(
        default=True,
        description="With LiteFS as the engine: whether a write on a replica fails at the statement, and not at COMMIT.",
    )
    forward: str | dict[str, str] | None = Field(
        default=None,
        description="With LiteFS as the engine: where a replica sends requests that write. One URL with the primary's "
        "name, `http://{name}:8000`, or one for each name (as a variable `n1=http://…,n2=http://…`).",
    )
    forward_timeout: Seconds = Field(
        default=30.0,
        description="How long the primary's application may be silent. Then the answer is 504: the request may have "
        "been done.",
    )
    refuse_writes: bool = Field(
        default=False,
        description="With LiteFS as the engine: whether a replica answers requests that write with `not_primary_status`"
        " at once, if it cannot forward them.",
    )
    not_primary_status: Literal[503, 421] = Field(
        default=503,
        description="The answer where this node must not write, with the primary's name in `Litefs-Primary`.",
    )
    safe_methods: list[str] = Field(
        default=["GET", "HEAD", "OPTIONS"],
        description="Requests with other methods count as writes. If one with these methods writes, it is forwarded to the primary only if"
        " it is marked as idempotent and has no body.",
    )
    write_paths: list[str] = Field(
        default=[],
        description="Path prefixes whose requests write whatever their method. A replica refuses "
        "WebSockets there.",
    )
    local_paths: list[str] = Field(
        default=[],
        description="Path prefixes whose requests are always answered here.",
    )

    @field_validator("forward")
    @classmethod
    def _are_urls(cls, value: str | dict[str, str] | None) -> str | dict[str, str] | None:
        for url in [value] if isinstance(value, str) else (value or {}).values():
            _check_url(url, isinstance(value, str))
        return value

    @field_validator("write_paths", "local_paths")
    @classmethod
    def _are_paths(cls, value: list[str]) -> list[str]:
        for path in value:
            if not path.startswith("/"):
                raise ValueError(f"{path!r}: a path begins with /")
        return value

    @field_validator("safe_methods")
    @classmethod
    def _are_methods(cls, value: list[str]) -> list[str]:
        for method in value:
            if not method.isalpha() or method != method.upper():
                raise ValueError(f"{method!r}: a method is written in capitals, as GET")
        return value

    @model_validator(mode="after")
    def _dev_requires_enabled(self) -> AppSettings:
        if self.dev and not self.enabled:
            raise ValueError("dev and enabled=False contradict each other")
        return self

    @classmethod
    def parse(
        cls: type[Settings], given: Mapping[str, Any], spell: Callable[[str], str] = str
    ) -> Settings:
        """Validates settings, or raises `SettingsError`. `spell` maps a field name to its spelling in `given`."""
        names = {spell(name): name for name in cls.model_fields}
        unknown_names = [name for name in given if name not in names]
        if unknown_names:
            raise SettingsError("\n".join(unknown(str(name), names) for name in unknown_names))
        try:
            return cls.model_validate({names[key]: value for key, value in given.items()})
        except ValidationError as error:
            lines = [
                f"{spell(str(p['loc'][0])) if p['loc'] else spell('dev')}: {p['msg']}"
                for p in error.errors()
            ]
            raise SettingsError("\n".join(lines)) from error

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> AppSettings:
        """Reads `LITEFS_MOUNT`, `LITEFS_API` (comma-separated) and so on. Unknown variables are ignored."""
        given: dict[str, Any] = {}
        for name in cls.model_fields:
            if (value := environment.get(spell_variable(name))) is not None:
                given[spell_variable(name)] = _parse_variable(name, value)
        return cls.parse(given, spell_variable)

    @cached_property
    def rules(self) -> Rules:
        """What the middleware does with requests on a replica."""
        return Rules(
            self.forward if self.enabled else None,
            self.refuse_writes and self.enabled,
            frozenset(self.safe_methods),
            tuple(self.write_paths),
            tuple(self.local_paths),
            self.retry_after,
            self.not_primary_status,
        )

    def open_mount(self) -> Mount:
        """Returns the configured mount. With `dev`, it first starts the node if that is not running."""
        if self.dev:
            from litefs_py.adapters.dev import one_node

            return one_node(self.folder, self.dev_engine)
        if not self.enabled:
            make_folder(self.folder)
            return Mount(self.folder.absolute(), self.api, enabled=False)
        return Mount(self.mount, self.api, token_file=self.token_file)


def spell_variable(name: str) -> str:
    """Returns the environment variable for a setting."""
    return f"LITEFS_{name.upper()}"


_LISTS = {"api", "safe_methods", "write_paths", "local_paths"}


def _parse_variable(name: str, value: str) -> Any:
    """Parses an environment variable. Lists are comma-separated, and `forward` may hold `name=url` pairs."""
    if name in _LISTS:
        return value.split(",")
    if name == "forward" and "=" in value.partition("://")[0]:
        pairs = [part.partition("=") for part in value.split(",")]
        return {key.strip(): url.strip() for key, _, url in pairs}
    if name == "not_primary_status" and value.isdigit():
        return int(value)
    return value


def _check_url(url: str, named: bool) -> None:
    filled = url.replace("{name}", "n1") if named else url
    if "{" in filled or "}" in filled:
        raise ValueError(
            f"{url!r}: the only placeholder is {{name}}, and only in a single URL for all nodes"
        )
    parts = urlsplit(filled)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{url!r}: expected http://HOST:PORT")
    if parts.path not in ("", "/") or parts.query or parts.fragment or parts.username:
        raise ValueError(
            f"{url!r}: the URL must have no path, query or user name; expected http://HOST:PORT"
        )
    try:
        _ = parts.port
    except ValueError as error:
        raise ValueError(f"{url!r}: {error}") from error
