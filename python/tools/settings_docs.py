#!/usr/bin/env python3
"""Generates docs/reference/python-settings.md from `ServingSettings`. A test checks that it is up to date.

uv run tools/settings_docs.py
"""

from __future__ import annotations

import types
import typing
from pathlib import Path
from typing import Any

from litefs_py.adapters.config.app import AppSettings
from litefs_py.adapters.config.serving import ServingSettings
from pydantic.fields import FieldInfo

TARGET = Path(__file__).resolve().parents[2] / "docs/reference/python-settings.md"
HEAD = """# Settings of applications

<!-- Made by python/tools/settings_docs.py of litefs_py/adapters/config/app.py and serving.py. Do not edit. -->

| where | how |
|---|---|
| Django | `LITEFS = {"MOUNT": "/litefs"}` in its settings: names in capitals |
| FastAPI and others | `Litefs(mount="/litefs")` |
| variables, for `Litefs.from_environment()` | `LITEFS_MOUNT=/litefs`; commas between several values |

The daemon has [its own settings](configuration.md).

| setting | type | default | meaning |
|---|---|---|---|
"""
SERVING = """
## Starting the node from Django

`manage.py litefs_serve` takes these from `LITEFS` too, and [forms the cluster](../applications/django-in-compose.md).

| setting | type | default | meaning |
|---|---|---|---|
"""


def kind(annotation: Any) -> str:
    """Describes a type in words."""
    names = {str: "text", bool: "true or false", float: "seconds", int: "number", Path: "path"}
    if annotation in names:
        return names[annotation]
    arguments = typing.get_args(annotation)
    if typing.get_origin(annotation) is typing.Literal:
        return " or ".join(f"`{word}`" for word in arguments)
    if typing.get_origin(annotation) is list:
        return f"list of {kind(arguments[0])}"
    if typing.get_origin(annotation) is dict:
        return f"{kind(arguments[1])} by name"
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        return " or ".join(kind(a) for a in arguments if a is not type(None))
    if typing.get_origin(annotation) is typing.Annotated:
        return kind(arguments[0])
    raise TypeError(f"no word for {annotation}")


def row(name: str, field: FieldInfo) -> str:
    """Returns the table row of one setting."""
    default = "none" if field.default in (None, []) else f"`{field.default}`"
    if isinstance(field.default, list) and field.default:
        default = ", ".join(f"`{word}`" for word in field.default)
    words = {"cookie_max_age": "seconds", "retry_after": "seconds"}
    what = words.get(name) or kind(field.annotation)
    most = next((limit.le for limit in field.metadata if hasattr(limit, "le")), None)
    if most is not None:
        what += f", at most {most:g}"
    return f"| `{name}` | {what} | {default} | {field.description} |\n"


def document() -> str:
    """The whole page."""
    rows = {name: row(name, field) for name, field in ServingSettings.model_fields.items()}
    common = "".join(rows.pop(name) for name in AppSettings.model_fields)
    return HEAD + common + SERVING + "".join(rows.values())


if __name__ == "__main__":
    TARGET.write_text(document())
    print(f"wrote {TARGET}")
