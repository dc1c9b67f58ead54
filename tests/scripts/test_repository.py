"""The layout of the repository, and the names by which a search finds a rule in the code and in the tests."""

import re

from runner import ROOT
from steps import git_files

TOP_LEVEL = {
    "docs", "images", "nixos", "python", "src", "tests", "vm-tests",
    "CHANGELOG.md", "LICENSE", "Makefile", "README.md", "ROADMAP.md",
    "Cargo.lock", "Cargo.toml", "flake.lock", "flake.nix",
    # Tools look for these at the top.
    ".cargo", ".ci", ".config", ".github", ".gitignore", ".pre-commit-config.yaml",
    "clippy.toml", "rust-toolchain.toml", "rustfmt.toml",
}  # fmt: skip


def test_the_top_level_has_only_the_allowed_entries():
    assert {name.split("/")[0] for name in git_files()} <= TOP_LEVEL


def rules_in(text):
    """The numbers in "Rule 6", "Rules 8, 9 and 20", "Rules 10 to 12" and `rule_6`."""
    # A sentence may go on in the next line of its comment.
    text = re.sub(r"[\s_,/*#!]+", " ", text.lower())
    found = set()
    for numbers in re.findall(r"rules? (\d+(?: (?:and |to )?\d+)*)", text):
        for first, last in re.findall(r"(\d+)(?: to (\d+))?", numbers):
            found |= set(range(int(first), int(last or first) + 1))
    return found


def test_rule_numbers_are_found_in_text():
    assert rules_in("Rule 6: the verdict. Rules 8, 9 and\n/// 20. and 3") == {6, 8, 9, 20}
    assert rules_in("(Rules 10 to 12)") == {10, 11, 12}
    assert rules_in("fn rule_14_waits() and Rule 1 of 7") == {1, 14}
    assert rules_in("the rules of the house, rule") == set()


def code_and_tests():
    """The text of the program and that of its tests, which include the unit tests in src."""
    code, tests = [], []
    for name in git_files("src/*.rs", "tests/*.rs", "tests/*.py"):
        if name.startswith("tests/scripts/"):
            continue
        text = (ROOT / name).read_text()
        if re.search(r"(^|[/_])tests(/|\.rs$)", name):
            tests.append(text)
        else:
            program, *units = re.split(r"#\[cfg\(test\)\]\s+mod \w+ \{", text)
            code.append(program)
            tests += units
    return "\n".join(code), "\n".join(tests)


def test_each_rule_and_promise_is_named_by_a_comment_and_by_a_test():
    page = (ROOT / "docs/internals/rules.md").read_text()
    rules = rules_in(page)
    section = page.partition("\n## Promises\n")[2].partition("\n## ")[0]
    promises = re.findall(r"^(?:\| |- \*\*)([a-z-]+)(?: \||:\*\*)", section, re.MULTILINE)
    assert rules and "no-lost-ack" in promises and "route-around" in promises

    code, tests = code_and_tests()
    comments = "\n".join(re.findall(r"//.*", code))
    doc_comments = "\n".join(re.findall(r"//[/!].*", code))
    missing = [f"Rule {rule} in a comment" for rule in sorted(rules - rules_in(comments))]
    missing += [f"Rule {rule} in a test" for rule in sorted(rules - rules_in(tests))]
    missing += [f"{name} in a doc comment" for name in promises if name not in doc_comments]
    tests = tests.replace("_", "-")
    missing += [f"{name} in a test" for name in promises if name not in tests]
    assert missing == []
