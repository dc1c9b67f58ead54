#!/usr/bin/env python3
"""Finds the files of a crate that import each other in a circle.

    tests/scripts/imports.py                 the circles of all crates in src
    tests/scripts/imports.py store commit    those of some crates

A file imports another one if it names an item that the other defines. Re-exports are followed to the definition, and
are no imports themselves. Tests and comments do not count. It uses only the standard library.
"""

from __future__ import annotations

import graphlib
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# The path of a module or an item, such as ("files", "shm", "View").
RustPath = tuple[str, ...]
# For each file, the files that it imports, with the names that it takes from each.
Imports = dict[Path, dict[Path, set[str]]]

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|\br(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL
)
TEST_ITEM = re.compile(
    r"^( *)#\[cfg\(test\)\]\n(?:\1#.*\n)*(?:.*;$|.*\{\n(?s:.*?)^\1\})", re.MULTILINE
)
USE = re.compile(r"^ *(pub(?:\([\w: ]+\))? )?use ([^;]+);", re.MULTILINE)
MODULE = re.compile(r"^(?:pub(?:\([\w: ]+\))? )?mod (\w+);", re.MULTILINE)


@dataclass
class Module:
    """One file, without its tests, comments and literals."""

    file: Path
    code: str
    # What each name of a `use` stands for, and the paths that end in `*`.
    names: dict[str, RustPath] = field(default_factory=dict)
    globs: list[RustPath] = field(default_factory=list)
    # The paths that the file needs for its own code.
    used: list[RustPath] = field(default_factory=list)

    def defines(self, name: str) -> bool:
        item = rf"^(?:\S.* )?(?:struct|enum|trait|type|fn|const|static|mod) {re.escape(name)}\b"
        return name == "*" or re.search(item, self.code, re.MULTILINE) is not None


def use_paths(tree: str) -> Iterator[tuple[RustPath, str]]:
    """The paths of one `use`, each with the name that it gets."""
    prefixes: list[RustPath] = [()]
    path: RustPath = ()
    alias = None
    for token in [*re.findall(r"\bas \w+|\w+|[{},*]", tree), ","]:
        if token == "{":
            prefixes.append(prefixes[-1] + path)
            path = ()
        elif token in ",}":
            if path:
                whole = prefixes[-1] + (() if path == ("self",) else path)
                yield whole, alias or whole[-1]
            path, alias = (), None
            if token == "}":
                prefixes.pop()
        elif token.startswith("as "):
            alias = token.removeprefix("as ")
        else:
            path += (token,)


def read_module(file: Path) -> Module:
    text = TEST_ITEM.sub("", COMMENT_OR_LITERAL.sub("", file.read_text()))
    module = Module(file, USE.sub("", text))
    for visibility, tree in USE.findall(text):
        for path, name in use_paths(tree):
            if name == "*":
                module.globs.append(path[:-1])
            else:
                module.names[name] = path
            if not visibility or re.search(rf"\b{re.escape(name)}\b", MODULE.sub("", module.code)):
                module.used.append(path)
    module.used += [tuple(path.split("::")) for path in re.findall(r"\w+(?:::\w+)+", module.code)]
    return module


class Crate:
    """The modules of a crate that are compiled without its tests."""

    def __init__(self, root: Path) -> None:
        self.modules: dict[RustPath, Module] = {}
        self._add((), root, root.parent)

    def _add(self, path: RustPath, file: Path, directory: Path) -> None:
        self.modules[path] = read_module(file)
        for name in MODULE.findall(self.modules[path].code):
            candidates = [directory / f"{name}.rs", directory / name / "mod.rs"]
            self._add((*path, name), next(filter(Path.exists, candidates)), directory / name)

    def _resolve(self, start: RustPath, path: RustPath) -> tuple[RustPath, str] | None:
        """The module that defines what `start` calls `path`, and its name there. None for another crate's."""
        if not path:
            return start, "*"
        first, rest = path[0], path[1:]
        modules = {"crate": (), "self": start, "super": start[:-1]}
        inner = modules.get(first, (*start, first))
        if inner in self.modules:
            return self._resolve(inner, rest)
        module = self.modules[start]
        for candidate in [start, *(start + glob for glob in module.globs)]:
            if candidate in self.modules and self.modules[candidate].defines(first):
                return candidate, first
        if module.names.get(first, (first,))[0] != first:
            return self._resolve(start, module.names[first] + rest)
        return None

    def imports(self) -> Imports:
        found: Imports = {}
        for start, module in self.modules.items():
            found[module.file] = {}
            for path in module.used:
                defining, name = self._resolve(start, path) or (start, "")
                # The import of a module counts by the items that the code takes from it.
                if defining != start and (name != "*" or path[-1] == "*"):
                    found[module.file].setdefault(self.modules[defining].file, set()).add(name)
        return found


def circles(crate: Path) -> list[str]:
    """Describes the circles of the crate in this directory. Each hides the others that share its narrowest import."""
    imports = Crate(next(filter(Path.exists, [crate / "lib.rs", crate / "main.rs"]))).imports()
    described = []
    while True:
        try:
            graphlib.TopologicalSorter(imports).prepare()
        except graphlib.CycleError as error:
            steps = list(pairwise(reversed(error.args[1])))
        else:
            return described
        described.append(
            "\n".join(
                f"{user.relative_to(crate.parent)} takes {', '.join(sorted(imports[user][used]))} "
                f"from {used.relative_to(crate)}"
                for user, used in steps
            )
        )
        user, used = min(steps, key=lambda step: len(imports[step[0]][step[1]]))
        del imports[user][used]


def all_crates() -> list[Path]:
    return sorted([ROOT / "src" / "cli", *(file.parent for file in ROOT.glob("src/*/lib.rs"))])


def main() -> int:
    crates = [ROOT / "src" / name for name in sys.argv[1:]] or all_crates()
    found = [circle for crate in crates for circle in circles(crate)]
    print(*found, f"{len(found)} circles", sep="\n\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
