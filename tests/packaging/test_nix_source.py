"""nixos/source.nix gives cargo only some of the files. These tests show that they suffice."""

import json
import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from conftest import ROOT, named_nixpkgs
from test_nix import nix
from test_nix_lists import list_after, steps, text_of


def listed(name):
    parts = [word.removeprefix("../") for word in list_after(f"{name} =", "nixos/source.nix")]
    assert [part for part in parts if not (ROOT / part).exists()] == []
    return set(steps.git_files(*parts))


def files_of(source):
    if source == "program":
        return listed("program")
    return listed("program") | listed("checks") | set(steps.git_files("tests/*.rs"))


def named_in(name, code):
    """The files and directories that this Rust code includes, or opens relative to its crate."""
    directory = (ROOT / name).parent
    crate = next(path for path in (directory, *directory.parents) if (path / "Cargo.toml").exists())
    included = re.findall(r'(?:include_(?:str|bytes)!\(\s*(?:concat!\()?|#\[path = )"(.+?)"', code)
    opened = re.findall(r'CARGO_MANIFEST_DIR"\)(?:, |\)\s*\.join\()"/?(.+?)"', code)
    paths = [directory / path for path in included]
    # Only the unit tests run.
    paths += [crate / path for path in opened if name.startswith("src/")]
    return {str(path.resolve().relative_to(ROOT)) for path in paths}


def lacking(source, paths):
    files = files_of(source)
    return sorted(path for path in paths if not files >= set(steps.git_files(path) or [path]))


def test_the_program_has_what_its_build_reads():
    manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
    read = {"Cargo.toml", "Cargo.lock", manifest["package"]["build"], manifest["bin"][0]["path"]}
    read |= {f"{member}/Cargo.toml" for member in manifest["workspace"]["members"]}
    read |= set(manifest["workspace"]["default-members"]) - {"."}
    read |= set(re.findall(r"(?<= )(?:images|python)/[\w./-]+(?=\s)", text_of("nixos/package.nix")))
    for name in steps.git_files("src/*.rs"):
        if not re.search(r"/tests(/|\.rs)", name):
            read |= named_in(
                name, re.split(r"#\[cfg\(test\)\]\n(?!mod \w+;)", text_of_rust(name))[0]
            )
    assert lacking("program", read) == []


def text_of_rust(name):
    return (ROOT / name).read_text()


def test_the_checks_have_what_clippy_and_the_unit_tests_read():
    read = {"clippy.toml", *re.findall(r"tests/scripts/\w+\.py", text_of("nixos/checks.nix"))}
    for name in steps.git_files("*.rs"):
        read |= named_in(name, text_of_rust(name))
    assert {"docs/reference/openapi.json", "docs/reference/configuration.md"} <= read
    assert lacking("checks", read) == []


def test_the_program_has_neither_the_manual_nor_a_test_in_python():
    names = files_of("program")
    assert [name for name in names if re.match(r"docs/|.*tests/.*\.py|[^/]*\.md", name)] == []


def copied(source, directory):
    for name in files_of(source):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, directory / name)
    return directory


def test_cargo_reads_the_workspace_of_the_program(tmp_path):
    command = ["cargo", "metadata", "--offline", "--no-deps", "--format-version=1"]
    subprocess.run(command, cwd=copied("program", tmp_path), stdout=subprocess.DEVNULL, check=True)


@pytest.mark.parametrize("source", ["program", "checks"])
def test_nix_selects_the_same_files(source, tmp_path):
    lib = f"import {named_nixpkgs()}/lib"
    expression = f'"${{(import {ROOT}/nixos/source.nix {{ lib = {lib}; }}).{source}}}"'
    store = ["--option", "store", tmp_path, "--read-write-mode"]
    done = nix(*store, "--eval", "--json", "--expr", expression)
    assert done.returncode == 0, done.stderr
    directory = Path(f"{tmp_path}{json.loads(done.stdout)}")
    selected = {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}
    assert selected & set(steps.git_files()) == files_of(source)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "targets"), [("program", []), ("checks", ["--workspace", "--all-targets"])]
)
def test_cargo_compiles_the_filtered_source(source, targets, tmp_path):
    """It has a directory of its own. The checkout's builds would reuse this copy's build script, which found no commit."""
    environment = {**os.environ, "CARGO_TARGET_DIR": str(ROOT / "target/nix-source")}
    command = ["cargo", "check", "--locked", *targets]
    subprocess.run(command, cwd=copied(source, tmp_path), env=environment, check=True)
