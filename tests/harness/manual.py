"""The commands of README.md and docs/, as they stand there: blocks of code, and lines of code within the text."""

import re
import textwrap
from dataclasses import dataclass

from harness import ROOT

PAGES = ["README.md", *sorted(f"docs/{path.name}" for path in (ROOT / "docs").glob("*.md"))]
# `<!-- on n2 -->` before a block says whose commands they are.
MARK = re.compile(r"<!-- \w+ (n\d) -->")
FENCED = re.compile(r"(?ms)^ *```.*?^ *```$")
INLINE = re.compile(r"(?<!`)`([^`\n]+(?:\n[^`\n]+)?)`(?!`)")


@dataclass(frozen=True)
class Block:
    page: str
    line: int
    language: str
    text: str
    # Of the three machines; none if nothing says so.
    machine: str | None = None

    def __str__(self):
        return f"{self.page}:{self.line}"


def blocks(page):
    """All that is fenced or indented."""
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
        found.append(Block(page, begin + 1, language, text, mark))
        mark = None
    return found


def inline(page):
    """(line, code) of what stands in backticks within the text, and each line of commands in blocks."""
    text = (ROOT / page).read_text()
    plain = FENCED.sub(lambda fence: "\n" * fence[0].count("\n"), text)
    for code in INLINE.finditer(plain):
        yield plain[: code.start()].count("\n") + 1, " ".join(code[1].split())
