"""Lists the interface of the program, its packages and its modules, as names with facts, such as `"litefs-py status
--json"` and `"POST /switchover body.to"`. The program itself is asked wherever possible. tests/fixtures/released has
such lists for each release, one file for each kind, and test_released.py compares them."""

import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from harness import PROGRAM, wait_for
from harness.backups import Target, back_up, backing_up
from harness.event_stream import Receiver

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# Commands that the manual names, but --help does not list.
HIDDEN = ["config docs", "app serve", "apply-seed", "cleanup", "man"]


def run(*command):
    # Wide, so that clap breaks no line.
    environment = {key: value for key, value in os.environ.items() if key[:10] != "LITEFS_PY_"}
    done = subprocess.run(
        [str(part) for part in command],
        capture_output=True,
        text=True,
        timeout=30,
        env={**environment, "COLUMNS": "1000"},
    )
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


# Commands

SECTION = re.compile(r"^([A-Z][a-z ]+):(?: |$)")
ENTRY = re.compile(r"^ {2,6}(\S.*?)(?: {2,}|$)(.*)")
NOTE = re.compile(r"\[(possible values|default|env|aliases|short aliases): ([^\]]*)\]")


def help_entries(text):
    """Parses `-h` into (section, name, description). An entry may span several lines."""
    section, found = "", []
    for line in text.splitlines():
        if heading := SECTION.match(line):
            section = heading[1]
        elif line.startswith("          ") and found and section != "Usage":
            found[-1][2] += f" {line.strip()}"
        elif entry := ENTRY.match(line):
            found.append([section, entry[1], entry[2]])
    return found


def commands(program, of=""):
    """Commands, and their arguments and flags with short forms, values, choices, defaults and variables."""
    text = run(program, *of.split(), "-h")
    usage = re.search(r"^Usage: (.*)$", text, re.M)[1]
    name = f"litefs-py {of}".strip()
    found, below = {name: {}}, []
    for section, what, rest in help_entries(text):
        notes = dict(NOTE.findall(rest))
        facts = {}
        if "possible values" in notes:
            facts["choices"] = notes["possible values"].split(", ")
        if "default" in notes:
            facts["default"] = notes["default"]
        if "env" in notes:
            facts["variable"] = notes["env"].partition("=")[0]
        # The program's own help has several groups of commands.
        if section not in ("Usage", "Arguments", "Options", "Examples") and what != "help":
            below.append(f"{of} {what}".strip())
        elif section == "Arguments":
            facts["required"] = what.startswith("<")
            facts["many"] = what.endswith("...")
            place = sum(key.startswith(f"{name} argument ") for key in found)
            found[f"{name} argument {place}"] = {"called": what.strip("[]<>."), **facts}
        elif section == "Options":
            flag = re.search(r"--[a-z0-9-]+", what)[0]
            if of and flag in ("--help", "--version"):
                continue
            short = re.match(r"-\w", what)
            # A flag whose value can only be attached with = still works as a switch.
            is_switch_too = "[=<" in what
            value = "<" in what and not is_switch_too
            if is_switch_too:
                facts["takes"] = facts.pop("choices", None)
            facts["required"] = value and f" {flag} <" in re.sub(r"\[[^\]]*\]", "", usage)
            found[f"{name} {flag}"] = {"short": short and short[0], "value": value, **facts}
    below += [one for one in HIDDEN if one.rpartition(" ")[0] == of]
    for one in below:
        found |= commands(program, one)
    return found


# Settings


def settings(program):
    """Keys of the configuration with type, choices and default."""
    schema = json.loads(run(program, "config", "schema"))
    return dict(fields(schema, schema, "", both=True))


def resolved(schema, whole):
    """Resolves `$ref`, and reduces `x or null` to x."""
    while True:
        if "$ref" in schema:
            at = whole
            for step in schema["$ref"].removeprefix("#/").split("/"):
                at = at[step]
            schema = {**at, **{key: value for key, value in schema.items() if key != "$ref"}}
            continue
        several = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf") or []
        real = [one for one in several if one.get("type") != "null"]
        if len(real) != 1:
            return schema
        rest = {
            key: value for key, value in schema.items() if key not in ("anyOf", "oneOf", "allOf")
        }
        schema = {**real[0], **rest, "nullable": len(real) < len(several)}


def choices(schema, whole):
    """Returns the values of an enumeration."""
    several = [resolved(one, whole) for one in schema.get("oneOf", schema.get("anyOf", []))]
    words = schema.get("enum", []) + ([schema["const"]] if "const" in schema else [])
    return sorted(
        {str(word) for word in words} | {c for one in several for c in choices(one, whole)}
    )


def kinds(schema, whole):
    """Returns the types of a schema, including null if that is allowed."""
    several = [resolved(one, whole) for one in schema.get("oneOf", schema.get("anyOf", []))]
    told = schema.get("type", [])
    told = {told} if isinstance(told, str) else set(told)
    if schema.get("nullable"):
        told.add("null")
    return sorted(told | {kind for one in several for kind in kinds(one, whole)})


def fields(schema, whole, name, both=False, required=None, inside=()):
    """Lists a schema and everything below it by dotted names. `[]` stands for a list item, and `{}` for any key.
    `both` is for data that is read and written, such as a configuration."""
    reference = schema.get("$ref")
    if reference in inside:
        return
    inside = (*inside, reference) if reference else inside
    schema = resolved(schema, whole)
    told = {"takes" if both else "answers": kinds(schema, whole)}
    if words := choices(schema, whole):
        told["choices"] = words
    if both and "default" in schema and not isinstance(schema["default"], dict):
        told["default"] = schema["default"]
    if required is not None:
        told |= required
    if name:
        yield name, told
    for key, below in schema.get("properties", {}).items():
        must = key in schema.get("required", [])
        fact = {"required": must} if both else {"always": must}
        yield from fields(below, whole, f"{name}.{key}".strip("."), both, fact, inside)
    for one in schema.get("oneOf", []) + schema.get("anyOf", []) + schema.get("allOf", []):
        if both and len(schema.get("oneOf", [])) > 1:
            # What one alternative requires is not needed for the others.
            others = [set(other.get("required", [])) for other in schema["oneOf"]]
            one = one | {"required": set.intersection(*others)}
        if one.get("type") != "null" and ("properties" in one or "$ref" in one):
            for below, facts in fields(one, whole, name, both, None, inside):
                if below != name:
                    yield below, facts
    if isinstance(schema.get("items"), dict):
        yield from fields(schema["items"], whole, f"{name}[]", both, None, inside)
    if isinstance(schema.get("additionalProperties"), dict):
        yield from fields(schema["additionalProperties"], whole, f"{name}{{}}", both, None, inside)


def merged(pairs):
    """Returns the fields as a dict. A field that is in several variants of a response may have the values of any of
    them."""
    found = {}
    for name, facts in pairs:
        words = {*found.get(name, {}).get("choices", []), *facts.get("choices", [])}
        found[name] = {**facts, "choices": sorted(words)} if words else facts
    return found


# HTTP


def http(program):
    """Lists the routes with their parameters, and all levels of their request and response bodies."""
    whole = json.loads(run(program, "openapi"))
    found = {}
    for path, methods in whole["paths"].items():
        for method, operation in methods.items():
            name = f"{method.upper()} {path}"
            found[name] = {}
            for parameter in operation.get("parameters", []):
                schema = resolved(parameter.get("schema", {}), whole)
                found[f"{name} {parameter['in']} {parameter['name']}"] = {
                    "takes": kinds(schema, whole),
                    "required": parameter.get("required", False),
                }
            for kind, content in operation.get("requestBody", {}).get("content", {}).items():
                found[f"{name} body"] = {"content": [kind]}
                found |= merged(fields(content.get("schema", {}), whole, f"{name} body", both=True))
            for code, answer in operation["responses"].items():
                answered = f"{name} {code}"
                found[answered] = {"content": sorted(answer.get("content", {}))}
                found |= {f"{answered} header {one}": {} for one in answer.get("headers", {})}
                for content in answer.get("content", {}).values():
                    below = merged(fields(content.get("schema", {}), whole, answered))
                    # Errors are the same everywhere.
                    if f"{answered}.error" not in below:
                        found |= {one: facts for one, facts in below.items() if one != answered}
    return found


# Metrics


def scrape(leader, directory):
    """`/metrics`, with those that only a node with a backup and a webhook has."""
    with backing_up([leader], Target.in_directory(directory)), Receiver([leader]):
        back_up(leader)
        run(PROGRAM, "backup", "drill", "--config", leader.config)

        def with_all():
            text = leader.ask("/metrics")[1]
            return (
                all(f"\nlitefs_py_{name}" in text for name in ("backup_proven", "webhook")) and text
            )

        return wait_for(with_all, 30, "the metrics of the drill and of the webhook")


def metrics(text):
    """Lists the type and the labels of each metric in a node's `/metrics`."""
    types = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.M))
    found = {name: {"type": kind, "labels": set()} for name, kind in types.items()}
    for name, labels in re.findall(r"^([a-z_]+)(?:\{(.*)\})? ", text, re.M):
        family = re.sub("_(bucket|sum|count)$", "", name)
        found[name if name in found else family]["labels"] |= set(re.findall(r'(\w+)="', labels))
    return {name: {**facts, "labels": sorted(facts["labels"])} for name, facts in found.items()}


# Exit codes


def exit_codes(program, node, directory):
    """Lists the exit codes of failing commands, which the manual promises."""
    directory.mkdir()
    wrong, empty, database = directory / "wrong.yml", directory / "empty", directory / "a.db"
    wrong.write_text("clutser: app\n")
    empty.write_text("no database\n")
    with closing(sqlite3.connect(database)) as made:
        made.execute("CREATE TABLE t(x)")
    shutil.copy(database, directory / "hot.db")
    # As SQLite leaves it when it is killed: a journal with a header (file format, "The Rollback Journal").
    magic = bytes.fromhex("d9d505f920a163d7")
    (directory / "hot.db-journal").write_bytes(magic + (1).to_bytes(4, "big") + bytes(500))
    config = node.directory / "config.yml"
    own = ("--config", config)
    alone = directory / "alone.yml"
    alone.write_text(config.read_text().replace(str(node.directory), str(directory / "nobody")))
    asked = {
        "a command that there is not": ["stauts"],
        "a flag that there is not": ["status", "--jsno"],
        "a configuration that is wrong": ["config", "check", wrong],
        "a node with a configuration that is wrong": ["node", "--config", wrong],
        "a configuration that is not there": ["config", "check", directory / "none.yml"],
        "a node that does not run": ["status", "--config", alone],
        "a data folder that is in use": ["node", *own],
        "import of what is no database": ["import", empty, "empty.db", *own],
        "import of what is not there": ["import", directory / "none.db", "none.db", *own],
        "import to a name that is taken": ["import", database, "released.db", *own],
        "import of what SQLite would mend first": ["import", directory / "hot.db", "hot.db", *own],
        "import that succeeds": ["import", database, "imported.db", *own],
        "export over a file": ["export", "released.db", empty, *own],
        "export of what is not there": ["export", "none.db", directory / "none.db", *own],
        "a setting that there is not": ["config", "set", "write.lock_wiat", "1s", *own],
        "a member that there is not": ["member", "remove", "none", *own],
        "a switchover to who is not there": ["switchover", "--to", "none", *own],
        "something set aside that there is not": ["diverged", "drop", "none", *own],
        "convert of a node that runs": [
            "convert",
            "--to",
            "litefs",
            "--into",
            directory / "x",
            *own,
        ],
        "a check that finds nothing": ["check", *own],
    }
    return {what: {"exit code": ended(program, *command)} for what, command in asked.items()}


def ended(*command):
    done = subprocess.run(command, capture_output=True, timeout=60)
    return done.returncode


# What is installed


def debian(program):
    """Lists the files that images/packaging/deb.py puts into the Debian package, except the pages of docs/."""
    sys.path.insert(0, str(ROOT / "images" / "packaging"))
    import deb

    with tempfile.TemporaryDirectory() as directory:
        # In place of the static program, which takes minutes to build.
        stand_in = Path(directory) / "litefs-py"
        stand_in.write_text(f'#!/bin/sh\nexec "{Path(program).resolve()}" "$@"\n')
        stand_in.chmod(0o755)
        deb.packaged_program = lambda: stand_in
        deb.architecture = lambda: "any"
        root = Path(directory) / "root"
        root.mkdir()
        deb.fill(root, "0")
        files = {f"/{path.relative_to(root)}" for path in root.rglob("*") if path.is_file()}
        groups = re.findall(
            r"^[gu]!? (\S+)", (root / "usr/lib/sysusers.d/litefs-py.conf").read_text()
        )
    found = {
        f"file {path}": {}
        for path in sorted(files)
        if "/doc/" not in path and path[1:7] != "DEBIAN"
    }
    return found | {f"group {name}": {} for name in groups}


def nixos():
    """Lists the options of the module from its generated page. tests/packaging checks that page against the module."""
    page = (ROOT / "docs/reference/nix-options.md").read_text()
    found = {}
    for section in page.split("\n## ")[1:]:
        name = section.split("`")[1]
        told = dict(re.findall(r"^- (Type|Default): (.*)$", section, re.M))
        found[name] = {"type": told["Type"], "required": "Default" not in told}
        # Some are described in words.
        if re.match(r'`(["0-9\[{]|true|false|null)', told.get("Default", "")):
            found[name]["default"] = told["Default"].strip("`")
    return found


def offers(program, cluster):
    """Returns all lists by kind. `cluster` has to be running with this program."""
    cluster.create("released.db", "CREATE TABLE t(x)")
    leader = cluster.leader()
    return {
        "commands": commands(program),
        "settings": settings(program),
        "http": http(program),
        "metrics": metrics(scrape(leader, cluster.directory / "backup")),
        "exit-codes": exit_codes(program, leader, cluster.directory / "exit-codes"),
        "debian": debian(program),
        "nixos": nixos(),
    }
