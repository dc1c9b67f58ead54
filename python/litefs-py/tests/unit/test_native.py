"""What the adapters ask of the native library."""

import functools
import os
import sqlite3

import pytest
from litefs_py.adapters import native


@pytest.mark.parametrize(
    ("version", "given", "asked"),
    [
        ((3, 40, 1), None, [None]),
        ((3, 55, 0), "1", ["1"]),
        ((3, 55, 0), "reads", ["reads"]),
        ((3, 56, 0), None, ["reads"]),
        ((4, 0, 0), "1", ["reads"]),
        ((4, 0, 0), "0", []),
    ],
)
def test_an_untested_sqlite_gets_the_library_only_for_reads(monkeypatch, version, given, asked):
    seen = []
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    monkeypatch.setattr(native, "_load", functools.cache(native._load.__wrapped__))
    monkeypatch.setattr(native, "_library", lambda: "native.so")
    monkeypatch.setattr(native, "_install", lambda _: seen.append(os.getenv("LITEFS_PY_NATIVE")))
    monkeypatch.delenv("LITEFS_PY_NATIVE", raising=False)
    if given:
        monkeypatch.setenv("LITEFS_PY_NATIVE", given)
    native.use_native_library()
    assert (seen, os.getenv("LITEFS_PY_NATIVE")) == (asked, given)
