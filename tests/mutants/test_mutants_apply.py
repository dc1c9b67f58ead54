"""Every patch here still applies, and every promise and rule has one. That each is caught is for
`tests/scripts/mutants.py` to show, which takes longer."""

import functools
import re
import sys

# Cargo's root is two folders up; the script is the one that runs them.
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests" / "scripts"))

import mutants  # noqa: E402

ALL = mutants.all_mutants()


@pytest.mark.parametrize("mutant", ALL, ids=lambda mutant: mutant.name)
def test_each_patch_applies(mutant: mutants.Mutant) -> None:
    assert mutants.applies(mutant, ROOT, "--dry-run") == ""


@pytest.mark.parametrize("kept", [*mutants.PROMISES, *mutants.RULES])
def test_each_promise_and_rule_has_a_mutant(kept: str) -> None:
    assert any(kept in mutant.keeps for mutant in ALL)


def test_mutants_name_only_known_promises_and_rules() -> None:
    """No promise or rule is misspelt."""
    known = {*mutants.PROMISES, *mutants.RULES}
    assert {kept for mutant in ALL for kept in mutant.keeps} <= known


@functools.cache
def rust_tests(target):
    """The full names of the tests of a cargo target, from the paths of its files and their inline modules."""
    top = ROOT / target if target.startswith("src/") else ROOT / "tests" / target
    files = {path: path.relative_to(top).with_suffix("").parts for path in top.rglob("*.rs")}
    files |= dict.fromkeys((ROOT / "tests").glob(f"{target}.rs"), ())
    item = r"^(?:pub\S* )?mod (\w+) \{|#\[(?:tokio::)?test\b.*?\bfn (\w+)"
    names = []
    for path, parts in files.items():
        modules, inline = [part for part in parts if part not in ("mod", "lib", "main")], []
        for module, test in re.findall(item, path.read_text(), re.MULTILINE | re.DOTALL):
            if module:
                inline = [module]
            else:
                names.append("::".join([*modules, *inline, test]))
    return names


@pytest.mark.parametrize("mutant", ALL, ids=lambda mutant: mutant.name)
def test_the_named_test_exists(mutant: mutants.Mutant) -> None:
    """pytest needs the whole name of a test, and cargo a part of it. The simulation takes seeds."""
    target, *filters = mutant.test.split()
    for wanted in filters:
        if target in mutants.PYTHON:
            file, _, function = wanted.partition("[")[0].partition("::")
            text = (ROOT / "tests" / target / file).read_text()
            assert not function or f"def {function}(" in text
        elif target != "simulation":
            assert any(wanted in name for name in rust_tests(target))


def test_the_table_is_up_to_date() -> None:
    """`tests/scripts/mutants.py --table` writes it."""
    written = (ROOT / "tests" / "mutants" / "README.md").read_text()
    assert written == mutants.HEAD + mutants.table(ALL)
