#!/usr/bin/env python3
"""Generates the types of the API's answers in `domain/status.py` from docs/reference/openapi.json.

A test checks that they are up to date.
"""

from __future__ import annotations

import json
import keyword
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / "python/litefs-py/src/litefs_py/domain/status.py"
MARKER = "# tools/answers.py generates the rest of this file. Do not edit it.\n"

# The answers that the client returns. The types of their fields are generated too.
ANSWERS = ["Status", "DatabaseStatus", "CheckedDatabase", "Imported", "BackupEntry"]
# The schemas whose classes have other names.
NAMES = {
    "ApplicationStatus": "Application",
    "BackupStatus": "Backup",
    "BlockStatus": "Blocks",
    "CheckedDatabase": "Checked",
    "DatabaseStatus": "Database",
    "MemberStatus": "Member",
    "OperationStatus": "Operation",
    "SnapshotProgress": "Snapshot",
    "WebhookStatus": "Webhook",
    "WitnessStatus": "Witness",
    "WorkProgress": "Work",
}
# The schemas that are not translated. A list of words is a `str` if a newer node may add to it.
GIVEN = {"Position": "Position", "Before": "object"} | dict.fromkeys(
    ["ProblemKind", "RaftRole", "ReleaseKind", "ReleaseOutcome", "OperationPhase", "EntryKind"],
    "str",
)
PLAIN = {"string": "str", "integer": "int", "number": "float", "boolean": "bool", "null": "None"}

Schema = dict[str, Any]


class Generator:
    """Collects the source of the classes, each after those that it uses."""

    def __init__(self, schemas: dict[str, Schema], handwritten: str) -> None:
        self.schemas, self.handwritten = schemas, handwritten
        self.classes: dict[str, str] = {}

    def named_type(self, name: str) -> str:
        """The annotation for a schema of the components. An object gets a class."""
        if name in GIVEN:
            return GIVEN[name]
        schema = merged(self.schemas[name])
        if "properties" not in schema:
            return self.type_of(schema)
        name = NAMES.get(name, name)
        if name not in self.classes:
            self.classes[name] = self.dataclass(name, schema)
        return name

    def type_of(self, schema: Schema) -> str:
        """The annotation for a value of this schema."""
        if "$ref" in schema:
            return self.named_type(schema["$ref"].rpartition("/")[2])
        if "anyOf" in schema:
            return " | ".join(map(self.type_of, schema["anyOf"]))
        if "enum" in schema:
            return f"Literal{schema['enum']}"
        if isinstance(schema["type"], list):
            return " | ".join(self.type_of(schema | {"type": one}) for one in schema["type"])
        if schema["type"] == "array":
            return f"list[{self.type_of(schema['items'])}]"
        if schema["type"] == "object":
            return f"dict[str, {self.type_of(schema['additionalProperties'])}]"
        return PLAIN[schema["type"]]

    def dataclass(self, name: str, schema: Schema) -> str:
        """The source of a class. Its fields with defaults come last."""
        fields = []
        for key, value in schema["properties"].items():
            if not keyword.iskeyword(key):
                kind, is_required = self.type_of(value), key in schema.get("required", ())
                default = default_of(kind, value, is_required)
                kind += " | None" * (default == " = None" and not kind.endswith("None"))
                fields.append((bool(default), f"    {key}: {kind}{default}\n{docstring(value)}"))
        base = f"(_{name}Methods)" * (f"class _{name}Methods" in self.handwritten)
        body = "".join(text for _, text in sorted(fields))
        return f"\n\n@dataclass(frozen=True)\nclass {name}{base}:\n{docstring(schema)}\n{body}"


def merged(schema: Schema) -> Schema:
    """Turns a choice of objects with a `state` into one object that has the fields of them all."""
    if "oneOf" not in schema:
        return schema
    shapes = [shape["properties"] for shape in schema["oneOf"]]
    properties = {key: value for shape in shapes for key, value in shape.items()}
    properties["state"] = {"enum": [shape["state"]["const"] for shape in shapes]}
    return schema | {"properties": properties, "required": ["state"]}


def default_of(kind: str, schema: Schema, is_required: bool) -> str:
    """The default of a field that a node may leave out, as an older one does with the fields that it lacks."""
    if kind.endswith("None"):
        return " = None"
    if is_required and "default" not in schema:
        return ""
    if kind.startswith(("list", "dict")):
        return f" = field(default_factory={kind[:4]})"
    default = schema.get("default", False if kind == "bool" else None)
    if isinstance(default, dict):
        arguments = ", ".join(f"{key}={value!r}" for key, value in default.items())
        return f" = field(default_factory=lambda: {kind}({arguments}))"
    return f" = {default!r}"


def docstring(schema: Schema) -> str:
    """The description as an indented docstring, if there is one."""
    text = " ".join(schema.get("description", "").replace('"', "'").split())
    indented = textwrap.fill(f'"""{text}"""', 116, initial_indent="    ", subsequent_indent="    ")
    return f"{indented}\n" if text else ""


def module() -> str:
    """The whole module, formatted."""
    handwritten = TARGET.read_text().partition(MARKER)[0]
    document = json.loads((ROOT / "docs/reference/openapi.json").read_text())
    generator = Generator(document["components"]["schemas"], handwritten)
    for name in ANSWERS:
        generator.named_type(name)
    text = handwritten + MARKER + "".join(generator.classes.values())
    ruff = [
        str(Path(sys.executable).with_name("ruff")),
        "format",
        f"--stdin-filename={TARGET}",
        "-",
    ]
    return subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    TARGET.write_text(module())
    print(f"wrote {TARGET}")
