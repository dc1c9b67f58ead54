"""The links, the quoted messages and the command reference of the manual are correct."""

import os
import re
import sys

import pytest

from harness import PROGRAM, ROOT, run
from harness.manual import FENCED

PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])


def prose(page):
    return FENCED.sub("", page.read_text())


def slug(heading):
    """The anchor that GitHub gives to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def anchors(page):
    return {slug(heading) for heading in re.findall(r"(?m)^#+ (.*)$", prose(page))}


def links(page):
    text = re.sub(r"`[^`\n]*`", "", prose(page))
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if not link.startswith("https://"):
            path, _, anchor = link.partition("#")
            yield link, (page.parent / path).resolve() if path else page, anchor


def test_every_link_has_a_target():
    broken = [
        f"{page.relative_to(ROOT)}: {link}"
        for page in PAGES
        for link, target, anchor in links(page)
        if not target.exists() or (anchor and anchor not in anchors(target))
    ]
    assert not broken


@pytest.mark.parametrize(
    ("index", "pages"),
    [
        ("docs/README.md", "docs/*/*.md"),
        ("docs/internals/decisions/README.md", "docs/internals/decisions/*.md"),
    ],
)
def test_the_index_lists_every_page(index, pages):
    listed = {target for _, target, _ in links(ROOT / index)}
    assert not set(ROOT.glob(pages)) - listed - {ROOT / index}


def test_every_page_and_heading_that_a_source_file_names_exists():
    """A heading follows the path, as an anchor or in quotes after a comma."""
    pattern = r'\bdocs/[a-zA-Z0-9_/-]+\.(md|json|yml)(#[a-z0-9-]+|, "[A-Z][^"/]+")?'
    found = run("git", "grep", "-IoE", pattern, cwd=ROOT).stdout.splitlines()
    assert found

    def exists(mention):
        path, heading = re.fullmatch(r".*?:([\w/-]+\.\w+)(.*)", mention).groups()
        page = ROOT / path
        return page.exists() and (not heading or slug(heading.strip('#, "')) in anchors(page))

    assert not [mention for mention in found if not exists(mention)]


@pytest.fixture(scope="module")
def source():
    """All Rust code, with the strings that continue on the next line joined."""
    text = "\n".join(path.read_text() for path in (ROOT / "src").rglob("*.rs"))
    return re.sub(r"\\\n\s*", "", text)


def test_troubleshooting_quotes_messages_of_the_program(source):
    quoted = re.findall(r"(?m)^> (.*)$", (ROOT / "docs/operate/troubleshooting.md").read_text())
    assert quoted

    def is_in_source(message):
        # An ellipsis stands for the placeholders of a format string.
        return re.search(r"\{[^\n]*?\}".join(map(re.escape, message.split("…"))), source)

    assert not [message for message in quoted if not is_in_source(message)]


def test_the_command_reference_is_up_to_date():
    environment = {**os.environ, "LITEFS_PY": str(PROGRAM)}
    made = run(sys.executable, ROOT / "tests/scripts/commands.py", env=environment).stdout
    page = (ROOT / "docs/reference/commands.md").read_text()
    assert made == page, "the page is stale; run make generate"


def test_the_command_reference_has_every_exit_code():
    failure = (ROOT / "src/cli/failure.rs").read_text()
    page = (ROOT / "docs/reference/commands.md").read_text()
    assert re.findall(r"(?m)^\| (\d+) \|", page) == re.findall(r"(?m)^    \w+ = (\d+),$", failure)
