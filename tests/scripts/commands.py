"""Prints docs/reference/commands.md, which is made from the help of the program.

    python3 tests/scripts/commands.py > docs/reference/commands.md

It asks target/debug/litefs-py, or the program that LITEFS_PY names. A test compares the page with its output.
"""

import os
import re
import subprocess
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HEAD = """# Commands

<!-- Made by tests/scripts/commands.py from the help of the program. Do not edit. -->

`litefs-py COMMAND --help` and `man litefs-py-COMMAND` show the same information.

## Exit codes

The exit codes up to 78 are those of sysexits(3). A command that succeeds exits with 0.

| Code | Meaning | In JSON |
|---|---|---|
| 64 | The command line is wrong. | `usage` |
| 65 | The input is not valid. | `data` |
| 66 | The input does not exist. | `no_input` |
| 69 | The node cannot be reached, or refuses the request. | `unavailable` |
| 70 | There was an internal error. | `software` |
| 71 | The operating system refused an operation. | `os_error` |
| 73 | The name is taken, or cannot be created. | `cannot_create` |
| 74 | A file cannot be read or written. | `io` |
| 75 | The failure is temporary, so retry later. | `try_again` |
| 77 | Permission was denied. | `no_permission` |
| 78 | The configuration is wrong. | `config` |
| 79 | A release has failed, and the one before does not run again. | `release_failed` |

With `--json`, the last line on the standard error of a command that has failed is an object with a `code` from this table, a `message`,
and `advice`, which may be null:

    {"code":"no_input","message":"there is no application \\"shop\\"","advice":"litefs-py app list shows them"}
"""
PATHS = """## Paths

Name a database, a file or a directory of the mount by its full path, such as `/litefs/shop/app.db`, or relative to the mount,
such as `shop/app.db`. With `--dir`, a path through any node's mount works too, such as `demo/n2/mount/shop/app.db`. All other
paths are relative to the working directory.
"""
# Most commands have all of these, so the page describes them once.
NODE_OPTIONS = ["--config", "--api", "--token-file", "--dir", "--node"]
# The help does not list these, because only the systemd units and the packaging call them.
OF_THE_UNITS = ["apply-seed", "app serve", "cleanup", "man"]
SECTION = re.compile(r"([A-Z][a-z ]+):$")
ENTRY = re.compile(r" {2,6}(\S.*?)(?: {2,}(.*))?$")


@dataclass
class Help:
    """What `-h` says of one command. Each entry is a name and its description."""

    name: str
    about: str
    usage: str
    sections: dict[str, list[list[str]]] = field(default_factory=dict)
    examples: str = ""


def read_help(program: str, name: str) -> Help:
    environment = {
        key: value for key, value in os.environ.items() if not key.startswith("LITEFS_PY")
    }
    text = subprocess.run(
        [program, *name.split()[1:], "-h"],
        env={**environment, "COLUMNS": "1000"},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    about, _, rest = text.partition("\n\nUsage: ")
    rest, _, examples = rest.partition("\nExamples:\n")
    usage, *lines = rest.splitlines()
    found = Help(name, about, "litefs-py " + usage.partition(" ")[2])
    found.examples = textwrap.dedent(examples)
    entries: list[list[str]] = []
    for line in lines:
        if section := SECTION.match(line):
            entries = found.sections.setdefault(section[1], [])
        elif entry := ENTRY.match(line):
            entries.append([entry[1], entry[2] or ""])
        elif entries and line.startswith(" "):
            entries[-1][1] = f"{entries[-1][1]} {line.strip()}".strip()
    return found


def all_commands(program: str, name: str) -> list[Help]:
    found = [read_help(program, name)]
    for below, _ in found[0].sections.get("Commands", []):
        if below != "help":
            found += all_commands(program, f"{name} {below}")
    return found


def option_list(entries: list[list[str]]) -> str:
    def item(name: str, description: str) -> str:
        description = re.sub(r"\[env: (\w+)=\]", r"(environment: `\1`)", description)
        description = re.sub(r"\[(default|possible values): ([^\]]*)\]", r"(\1: `\2`)", description)
        return f"- `{name}`: {description}."

    return "\n".join(item(*entry) for entry in entries)


def describe(command: Help, node_options: list[list[str]]) -> str:
    options = [
        entry
        for entry in command.sections.get("Options", [])
        if not entry[0].endswith(("--help", "--version"))
    ]
    parts = [f"### {command.name}", f"{command.about}.", f"Usage: `{command.usage}`"]
    if all(entry in options for entry in node_options):
        options = [entry for entry in options if entry not in node_options]
        parts[-1] += ". It takes the [options that choose a node](#choosing-a-node)."
    parts.append(option_list(command.sections.get("Arguments", []) + options))
    if command.examples:
        parts.append(f"```sh\n{command.examples}```")
    return "\n\n".join(part for part in parts if part)


def page(program: str) -> str:
    groups = {
        title: [name for name, _ in entries]
        for title, entries in read_help(program, "litefs-py").sections.items()
        if title != "Options"
    }
    groups["Commands that the units and the packaging call"] = OF_THE_UNITS
    status = read_help(program, "litefs-py status")
    node_options = [
        entry for entry in status.sections["Options"] if entry[0].split()[0] in NODE_OPTIONS
    ]
    choosing = (
        "## Choosing a node\n\nA command talks to the node on the same machine, through its Unix socket. "
        "These options choose another node.\n\n" + option_list(node_options)
    )
    parts = [HEAD.rstrip(), choosing, PATHS.rstrip()]
    for title, names in groups.items():
        parts.append(f"## {title}")
        for name in names:
            commands = all_commands(program, f"litefs-py {name}")
            parts += [describe(command, node_options) for command in commands]
    return "\n\n".join(parts) + "\n"


if __name__ == "__main__":
    print(page(os.environ.get("LITEFS_PY", str(ROOT / "target/debug/litefs-py"))), end="")
