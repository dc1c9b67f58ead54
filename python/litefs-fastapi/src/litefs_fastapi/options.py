"""The keyword arguments of `Litefs` and of the engines, for editors and type checkers.

Other arguments are accepted at run time, because SQLAlchemy's plugins have their own options. An unknown setting raises
an error that suggests the closest one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypedDict


class Settings(TypedDict, total=False):
    """The settings in docs/reference/python-settings.md."""

    enabled: bool
    dev: bool
    dev_engine: Literal["embedded", "litefs"]
    mount: str | os.PathLike[str]
    api: str | Iterable[str]
    token_file: str | os.PathLike[str] | None
    folder: str | os.PathLike[str]
    busy_timeout: float
    synchronous: Literal["OFF", "NORMAL", "FULL", "EXTRA"]
    read_your_writes: bool
    wait_timeout: float
    secret: str | None
    cookie_name: str
    cookie_max_age: int
    retry_after: int
    query_only: bool
    forward: str | Mapping[str, str] | None
    forward_timeout: float
    refuse_writes: bool
    not_primary_status: Literal[503, 421]
    safe_methods: Iterable[str]
    write_paths: Iterable[str]
    local_paths: Iterable[str]


class EngineOptions(TypedDict, total=False):
    """The options of SQLAlchemy's `create_engine` and of its SQLite dialect."""

    connect_args: dict[str, Any]
    creator: Callable[..., Any]
    async_creator: Callable[..., Any]
    echo: bool | Literal["debug"] | None
    echo_pool: bool | Literal["debug"] | None
    enable_from_linting: bool
    execution_options: Mapping[str, Any]
    future: Literal[True]
    hide_parameters: bool
    implicit_returning: Literal[True]
    insertmanyvalues_page_size: int
    isolation_level: str
    json_deserializer: Callable[..., Any]
    json_serializer: Callable[..., Any]
    label_length: int | None
    logging_name: str
    max_identifier_length: int | None
    max_overflow: int | None
    module: Any
    native_datetime: bool
    paramstyle: Literal["qmark", "numeric", "named", "format", "pyformat"] | None
    plugins: list[str]
    pool: Any
    pool_logging_name: str
    pool_pre_ping: bool
    pool_recycle: int
    pool_reset_on_return: Literal["rollback", "commit"] | bool | None
    pool_size: int
    pool_timeout: float
    pool_use_lifo: bool
    poolclass: Any
    query_cache_size: int
    skip_autocommit_rollback: bool
    use_insertmanyvalues: bool


class LitefsEngineOptions(EngineOptions, total=False):
    """The engine options, and those that override the settings."""

    busy_timeout: float
    synchronous: str
    query_only: bool
