"""What an import loads, and where the program is looked for."""

import subprocess
import sys
import traceback
from pathlib import Path

import litefs_py
import pytest
from litefs_py import BinaryNotFound, find_program
from litefs_py.adapters import binary


def test_an_import_loads_little():
    code = "import litefs_py, sys; print([m for m in ('httpx', 'pydantic', 'yaml') if m in sys.modules])"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert said.stdout.strip() == "[]"


def test_tracebacks_show_the_public_name_of_an_exception():
    assert traceback.format_exception_only(litefs_py.NodeDown("x")) == ["litefs_py.NodeDown: x\n"]


def test_every_exported_name_exists():
    assert all(getattr(litefs_py, name) is not None for name in litefs_py.__all__)
    assert set(litefs_py.__all__) <= set(dir(litefs_py))
    with pytest.raises(AttributeError):
        litefs_py.nothing  # noqa: B018


@pytest.mark.parametrize("adapter", ["litefs-django", "litefs-fastapi"])
def test_an_adapter_requires_exactly_this_version(adapter):
    """The three packages are released together, and tested only with each other."""
    project = (Path(__file__).parents[3] / adapter / "pyproject.toml").read_text()
    assert f'"litefs-py=={litefs_py.__version__}"' in project


def test_the_environment_variable_names_the_program(monkeypatch, tmp_path):
    program = tmp_path / "litefs-py"
    program.write_text("#!/bin/sh\n")
    monkeypatch.setenv("LITEFS_PY", str(program))
    with pytest.raises(BinaryNotFound, match="not an executable file"):
        find_program()
    program.chmod(0o755)
    assert find_program() == program


def test_without_a_program_it_says_what_to_do(monkeypatch, tmp_path):
    monkeypatch.delenv("LITEFS_PY", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("litefs_py.adapters.binary._directories", lambda: [tmp_path])
    with pytest.raises(BinaryNotFound, match="build it with cargo"):
        find_program()
    from litefs_py.__main__ import main

    with pytest.raises(SystemExit, match="there is no litefs-py program"):
        main()


def test_litefs_is_found_in_the_wheel_on_path_or_in_the_package(monkeypatch, tmp_path):
    monkeypatch.delenv("LITEFS_PY_TEST_LITEFS", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr(binary, "_directories", lambda: [tmp_path / "venv/bin"])
    (tmp_path / "path").mkdir()
    (tmp_path / "path/litefs-py").touch(0o755)
    with pytest.raises(BinaryNotFound, match="there is no LiteFS"):
        binary.find_litefs()
    for folder in ("lib/litefs-py", "path", "venv/lib/litefs-py"):
        program = tmp_path / folder / "litefs"
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)
        # Each place takes precedence over those before it.
        assert binary.find_litefs() == program
