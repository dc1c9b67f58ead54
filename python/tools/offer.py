#!/usr/bin/env python3
"""Writes the public interface of the Python packages to tests/fixtures/released/VERSION/python.json.

tests/released/record.py runs `tools/offer.py --shown FILE` for each release. Each line has a name such as
`"litefs_py.connect(timeout)"` with its properties. With `--shown`, it has only the names that the manual shows, which are
the ones that later releases keep.
"""

from __future__ import annotations

import argparse
import ast
import enum
import importlib
import inspect
import os
import pkgutil
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar, is_typeddict

Offer = dict[str, dict[str, Any]]

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "tests" / "released"))

PACKAGES = ["litefs_py", "litefs_django", "litefs_fastapi"]
# Internal modules, which may change freely.
INSIDE = re.compile(
    r"litefs_py\.(adapters|usecases|__main__|domain\.(errors|event|position|cookie|spelling|sqlite_codes))\b"
    r"|litefs_django\.(admin|apps|attempt|db\.migration_lock|checks|conf|dbbackup|engines|forwarding|management|migrations|models|views|db\.backends\.litefs\.)"
    r"|litefs_fastapi\.(asgi|cookies|failures|health|litefs|mode|options|read_committed|transaction|wsgi)\b"
)
# The manual shows these as a whole: the connection, the clients and the fixtures with the types that they return, and the
# modules for which it refers to `help()`.
WHOLE = re.compile(
    r"litefs_py\.(Connection|Client|AsyncClient|Event|Position|cluster\.Cluster|domain\.status\.)"
    r"|litefs_py\.(node|settings|framework)\b"
)


def is_ours(thing: object) -> bool:
    """Returns whether one of our packages defines the object."""
    return (getattr(thing, "__module__", None) or "").partition(".")[0] in PACKAGES


def modules() -> Iterator[ModuleType]:
    """Imports and yields all public modules."""
    for package in PACKAGES:
        top = importlib.import_module(package)
        yield top
        for found in pkgutil.walk_packages(top.__path__, f"{package}."):
            if not INSIDE.search(found.name):
                yield importlib.import_module(found.name)


def plain(value: object) -> str:
    """Formats a default independently of the machine. For a value that is not a literal, only its type is given."""
    if isinstance(value, Path):
        return repr(str(value))
    try:
        ast.literal_eval(repr(value))
    except (ValueError, SyntaxError):
        return type(value).__name__
    return repr(value)


def arguments(name: str, function: Callable[..., Any]) -> Offer:
    """Describes each parameter by its kind, position and default."""
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return {}
    if parameters and parameters[0].name in ("self", "cls"):
        del parameters[0]
    found: Offer = {}
    for place, one in enumerate(parameters):
        facts: dict[str, Any] = {"kind": one.kind.name.lower().replace("_", " ")}
        if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD):
            facts["place"] = place
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            found[f"{name}(*{one.name})"] = facts
            continue
        facts["required"] = one.default is one.empty
        if one.default is not one.empty:
            facts["default"] = plain(one.default)
        found[f"{name}({one.name})"] = facts
    return found


def of_class(name: str, kind: type) -> Offer:
    """Describes a class: its bases, its constructor, and its members, including those inherited from our packages."""
    found: Offer = {name: {"is": "class"}}
    if issubclass(kind, BaseException):
        # The classes by which `except` can catch it.
        found[name]["caught as"] = sorted(one.__name__ for one in kind.__mro__[:-1])
    if issubclass(kind, enum.Enum):
        return found | {f"{name}.{one.name}": {"value": plain(one.value)} for one in kind}
    fields = getattr(kind, "model_fields", None)
    if fields is not None:
        for key, field in fields.items():
            facts: dict[str, Any] = {"required": field.is_required()}
            if not field.is_required():
                facts["default"] = plain(field.get_default(call_default_factory=True))
            found[f"{name}.{key}"] = facts
    elif kind.__module__ == "litefs_py.domain.status":
        # Users receive these types but never construct them.
        pass
    elif any(is_ours(one) and "__init__" in vars(one) for one in kind.__mro__):
        found |= arguments(name, kind.__init__)
    for one in reversed([one for one in kind.__mro__ if is_ours(one)]):
        for key in getattr(one, "__annotations__", {}):
            if key[0] != "_":
                found.setdefault(f"{name}.{key}", {})
        for key, value in vars(one).items():
            if key[0] == "_" and key not in ("__enter__", "__aenter__", "__call__", "__iter__"):
                continue
            function = inspect.unwrap(getattr(value, "__func__", value))
            if inspect.isfunction(function):
                what = "coroutine" if inspect.iscoroutinefunction(function) else "method"
                found[f"{name}.{key}"] = {"is": what} | found.get(f"{name}.{key}", {})
                found |= arguments(f"{name}.{key}", function)
            elif key != "model_config":
                found.setdefault(f"{name}.{key}", {})
    if issubclass(kind, dict) and not is_typeddict(kind):
        found[f"{name}.__iter__"] = {"is": "method"}
    return found


def is_fixture(thing: object) -> bool:
    """Returns whether the object is a pytest fixture, in any version of pytest."""
    return "FixtureFunction" in type(thing).__name__ or hasattr(thing, "_pytestfixturefunction")


def of_module(module: ModuleType) -> Offer:
    """What `__all__` names, or else what it defines."""
    name = module.__name__
    found: Offer = {name: {"is": "module"}}
    for key in getattr(module, "__all__", None) or sorted(vars(module)):
        thing = getattr(module, key)
        full = f"{name}.{key}"
        if key[0] == "_" or key == "TYPE_CHECKING" or inspect.ismodule(thing):
            continue
        if is_fixture(thing):
            found[f"pytest fixture {key}"] = {}
        elif not hasattr(module, "__all__") and getattr(thing, "__module__", name) != name:
            continue
        elif inspect.isclass(thing):
            found |= of_class(full, thing)
        elif inspect.isroutine(thing):
            found |= {full: {"is": "function"}} | arguments(full, thing)
        elif not isinstance(thing, TypeVar):
            found[full] = {}
    return found


def options(command: Any, name: str) -> list[argparse.Action]:
    """Returns a command's options, including Django's own."""
    return command.create_parser("manage.py", name)._actions  # type: ignore[no-any-return]


def of_django() -> Offer:
    """Commands of manage.py with their options, signals, names of URLs, identifiers of checks."""
    from django.core.management import get_commands, load_command_class
    from django.dispatch import Signal
    from django.urls import URLPattern
    from litefs_django import checks, signals, urls

    found: Offer = {
        f"signal {name}": {} for name, one in vars(signals).items() if isinstance(one, Signal)
    }
    for name, app in get_commands().items():
        if app != "litefs_django":
            continue
        found[f"manage.py {name}"] = {}
        command = load_command_class(app, name)
        theirs = next(one for one in type(command).__mro__ if not is_ours(one))
        known = {action.dest for action in options(theirs(), name)}
        for action in options(command, name):
            for flag in action.option_strings or [action.dest] if action.dest not in known else []:
                must = action.required and action.nargs not in ("?", "*")
                found[f"manage.py {name} {flag}"] = {
                    "required": must,
                    "default": plain(action.default),
                }
    for pattern in urls.urlpatterns:
        if isinstance(pattern, URLPattern):
            found[f"litefs_django.urls {pattern.pattern}"] = {"name": pattern.name}
    identifiers = re.findall(r"litefs\.[EW]\d+", inspect.getsource(checks))
    return found | {f"check {one}": {} for one in identifiers}


def of_packages() -> Offer:
    """Describes the packages' extras and entry points."""
    from importlib.metadata import distribution

    found: Offer = {}
    for package in PACKAGES:
        name = package.replace("_", "-")
        about = distribution(name)
        found[f"package {name}"] = {}
        found |= {
            f"package {name}[{one}]": {} for one in about.metadata.get_all("Provides-Extra") or []
        }
        for entry in about.entry_points:
            found[f"entry point {entry.group} {entry.name}"] = {"value": entry.value}
    return found


def of_settings() -> Offer:
    """Settings of applications, by each of their names."""
    from litefs_py.adapters.config.app import AppSettings

    found: Offer = {}
    for name, field in AppSettings.model_fields.items():
        facts = {"default": plain(field.get_default(call_default_factory=True))}
        found[f"setting {name}"] = found[f"setting LITEFS[{name.upper()!r}]"] = facts
        found[f"variable LITEFS_{name.upper()}"] = facts
    return found


def offer() -> Offer:
    """Returns the whole public interface."""
    import django
    from django.conf import settings

    if not settings.configured:
        settings.configure(
            INSTALLED_APPS=["django.contrib.admin", "django.contrib.auth"]
            + ["django.contrib.contenttypes", "django.contrib.messages", "litefs_django"],
            DATABASES={"default": {"ENGINE": "litefs_django.db.backends.litefs", "NAME": "app.db"}},
            LITEFS={"ENABLED": False, "FOLDER": os.devnull},
            SECRET_KEY="released",
        )
    django.setup()
    found: Offer = {}
    for module in modules():
        found |= of_module(module)
    return found | of_django() | of_packages() | of_settings()


def shown(names: Offer, docs: Path) -> Offer:
    """Drops each Python name of which a part is nowhere in the code of the user's pages. Parameters and special methods
    go with their owner."""
    pages = [page for page in docs.rglob("*.md") if page.parent.name != "internals"]
    texts = [text for text in map(Path.read_text, pages) if re.search("|".join(PACKAGES), text)]
    code = [part for text in texts for part in re.findall(r"```.*?```|`[^`]+`", text, re.S)]
    words = set(re.findall(r"\w+", " ".join(code)))

    def is_shown(name: str) -> bool:
        parts = name.partition("(")[0].split(".")
        if parts[0] not in PACKAGES or " " in name or WHOLE.match(name):
            return True
        return all(part in words or part.startswith("__") for part in parts)

    return {name: facts for name, facts in names.items() if is_shown(name)}


if __name__ == "__main__":
    from releases import write

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--shown", action="store_true", help="only what the manual shows")
    parser.add_argument("file", type=Path)
    given = parser.parse_args()
    write(given.file, shown(offer(), HERE.parents[1] / "docs") if given.shown else offer())
