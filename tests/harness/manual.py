"""Extracts the commands from README.md and docs/: code blocks and inline code."""

import re
import textwrap
from dataclasses import dataclass

from harness import ROOT

PAGES = ["README.md", *sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("docs/*/*.md"))]
# `<!-- on n2 -->` before a block names the machine that runs it.
MARK = re.compile(r"<!-- \w+ (n\d) -->")
FENCED = re.compile(r"(?ms)^ *```.*?^ *```$")
INLINE = re.compile(r"(?<!`)`([^`\n]+(?:\n[^`\n]+)?)`(?!`)")


@dataclass(frozen=True)
class Block:
    page: str
    line: int
    language: str
    text: str
    # One of the three machines, or None if the page names none.
    machine: str | None = None
    # What a `console` block shows besides its commands, which are in `text`.
    output: str = ""

    def __str__(self):
        return f"{self.page}:{self.line}"


def split_console(text):
    """Separates the commands of a `console` block, which follow "$ ", from their output."""
    commands, output, is_continued = "", "", False
    for line in text.splitlines(keepends=True):
        if is_continued or line.startswith("$ "):
            commands += line.removeprefix("$ ")
            is_continued = line.endswith("\\\n")
        else:
            output += line
    return commands, output


def blocks(page):
    """Finds all fenced and indented blocks."""
    lines = (ROOT / page).read_text().splitlines()
    found, at, mark = [], 0, None
    while at < len(lines):
        begin, line = at, lines[at]
        at += 1
        if line.lstrip().startswith("```"):
            while not lines[at].lstrip().startswith("```"):
                at += 1
            body, language = lines[begin + 1 : at], line.strip("` ")
            at += 1
        elif line.startswith("    ") and not lines[begin - 1].strip():
            while at < len(lines) and (lines[at].startswith("    ") or not lines[at].strip()):
                at += 1
            body, language = lines[begin:at], ""
        else:
            mark = MARK.match(line)[1] if MARK.match(line) else mark if not line.strip() else None
            continue
        text = textwrap.dedent("\n".join(body)).strip("\n") + "\n"
        text, output = split_console(text) if language == "console" else (text, "")
        found.append(Block(page, begin + 1, language, text, mark, output))
        mark = None
    return found


def inline(page):
    """Finds (line, code) for inline code, and for each command line in a block."""
    text = (ROOT / page).read_text()
    plain = FENCED.sub(lambda fence: "\n" * fence[0].count("\n"), text)
    for code in INLINE.finditer(plain):
        yield plain[: code.start()].count("\n") + 1, " ".join(code[1].split())
