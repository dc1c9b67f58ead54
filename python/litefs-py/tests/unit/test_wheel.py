"""The platform tag of the wheel for a given program, and the LiteFS that the wheel gets."""

import importlib.util
import struct
import sys
import zipfile
from pathlib import Path

import pytest

pytest.importorskip("hatchling", reason="hatchling comes with the build")
spec = importlib.util.spec_from_file_location("hook", Path(__file__).parents[2] / "hatch_build.py")
hook = importlib.util.module_from_spec(spec)
spec.loader.exec_module(hook)


def elf(machine, kinds, symbols=b""):
    """Returns the parts of an ELF file that the hook reads."""
    head = b"\x7fELF\x02\x01\x01" + bytes(9) + struct.pack("<HH", 2, machine)
    head = head.ljust(32, b"\0") + struct.pack("<Q", 64)
    head = head.ljust(54, b"\0") + struct.pack("<HH", 56, len(kinds))
    return (
        head.ljust(64, b"\0")
        + b"".join(struct.pack("<I", k).ljust(56, b"\0") for k in kinds)
        + symbols
    )


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        (elf(62, [1, 2]), "manylinux_2_17_x86_64.manylinux2014_x86_64.musllinux_1_1_x86_64"),
        (elf(183, [1]), "manylinux_2_17_aarch64.manylinux2014_aarch64.musllinux_1_1_aarch64"),
        (elf(62, [6, 3], b"GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0"), "manylinux_2_34_x86_64"),
        (elf(62, [3]), "linux_x86_64"),
    ],
)
def test_the_platform_tag_matches_the_program(tmp_path, program, expected):
    (tmp_path / "p").write_bytes(program)
    assert hook.tag(tmp_path / "p") == expected


@pytest.mark.parametrize("program", [b"", b"#!/bin/sh", elf(8, [1])])
def test_a_file_that_is_not_a_program_is_refused(tmp_path, program):
    (tmp_path / "p").write_bytes(program)
    with pytest.raises(RuntimeError):
        hook.tag(tmp_path / "p")


def test_a_dynamic_litefs_narrows_the_tag(tmp_path):
    (tmp_path / "p").write_bytes(elf(62, [1], b"GLIBC_2.40\0"))
    (tmp_path / "litefs").write_bytes(elf(62, [3], b"GLIBC_2.34\0"))
    assert hook.tag(tmp_path / "p", tmp_path / "litefs") == "manylinux_2_34_x86_64"


@pytest.fixture
def build(tmp_path, monkeypatch):
    """Builds a wheel on a machine without Go, and returns its files. The arguments are variables of the environment."""
    from hatchling.builders.wheel import WheelBuilder

    # A copy has no LiteFS from an earlier build.
    package = tmp_path / "python/litefs-py"
    (package / "src/litefs_py").mkdir(parents=True)
    scripts = ("hatch_build.py", "build_litefs.py", "crate_licenses.py")
    for name in ("pyproject.toml", "README.md", "LICENSE", "litefs.patch", *scripts):
        (package / name).write_bytes((Path(__file__).parents[2] / name).read_bytes())
    (tmp_path / "program").write_bytes(elf(183, [1]))
    monkeypatch.setenv("LITEFS_PY_BINARY", str(tmp_path / "program"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("LITEFS_PY_LICENSES", raising=False)
    monkeypatch.delenv("LITEFS_PY_LITEFS", raising=False)
    monkeypatch.delenv("LITEFS_PY_LITEFS_LICENSES", raising=False)

    def built(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
        (wheel,) = WheelBuilder(str(package)).build(versions=["standard"])
        with zipfile.ZipFile(wheel) as archive:
            return {name.partition("/")[2]: archive.read(name) for name in archive.namelist()}

    return built


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_a_build_on_another_system_has_no_program(build, monkeypatch, system):
    monkeypatch.delenv("LITEFS_PY_BINARY")
    monkeypatch.setattr(sys, "platform", system)
    files = build()
    assert "scripts/litefs-py" not in files
    assert b"Tag: py3-none-any" in files["WHEEL"]


def test_without_go_the_wheel_is_built_and_says_what_it_lacks(build, capsys):
    files = build()
    assert "scripts/litefs-py" in files
    assert "data/lib/litefs-py/litefs" not in files
    said = capsys.readouterr().err
    assert "LiteFS is left out" in said
    assert "there is no Go" in said
    assert "the licences of the crates are left out: there is no cargo" in said


def test_the_wheel_takes_the_ready_licences_of_the_crates(build, tmp_path):
    (tmp_path / "text").write_text("MIT")
    files = build(LITEFS_PY_LICENSES=tmp_path / "text")
    assert files["extra_metadata/litefs-py-licenses.txt"] == b"MIT"


@pytest.mark.parametrize(
    ("named", "within"),
    [("texts/LICENSE", "LiteFS-licenses.txt"), ("texts", "LiteFS-licenses/LICENSE")],
)
def test_the_wheel_takes_a_ready_litefs_and_its_licences(build, tmp_path, named, within):
    (tmp_path / "litefs").write_bytes(elf(183, [1], b"LiteFS"))
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/LICENSE").write_text("Apache")
    files = build(LITEFS_PY_LITEFS=tmp_path / "litefs", LITEFS_PY_LITEFS_LICENSES=tmp_path / named)
    assert files["data/lib/litefs-py/litefs"].endswith(b"LiteFS")
    assert files[f"extra_metadata/{within}"] == b"Apache"


def test_a_litefs_for_another_architecture_is_refused(build, tmp_path):
    (tmp_path / "litefs").write_bytes(elf(62, [1]))
    with pytest.raises(SystemExit, match="no program for aarch64"):
        build(LITEFS_PY_LITEFS=tmp_path / "litefs")


def test_this_interpreter_is_detected_as_dynamic():
    assert hook.is_dynamic(Path(sys.executable).resolve().read_bytes())
