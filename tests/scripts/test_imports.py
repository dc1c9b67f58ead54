"""No files of a crate import each other in a circle, and tests/scripts/imports.py would see it."""

import pytest
from imports import all_crates, circles


@pytest.mark.parametrize("crate", all_crates(), ids=lambda crate: crate.name)
def test_a_crate_has_no_circle(crate):
    assert "\n\n".join(circles(crate)) == ""


@pytest.mark.parametrize(
    ("code", "is_circle"),
    [
        ("use crate::a::A;", True),
        ("use crate::{a::{self, A as Other}, b};", True),
        ("use crate::A;", True),
        ("use super::super::a;\nfn f(_: a::A) {}", True),
        ("fn f(_: crate::a::A) {}", True),
        ("use crate::a::*;", True),
        ("use other::a::A;", False),
        ('/// See [`crate::a::A`].\nconst TEXT: &str = "crate::a::A";', False),
        ("#[cfg(test)]\nmod tests {\n    use crate::a::A;\n}", False),
    ],
)
def test_each_way_to_name_an_item_counts(tmp_path, code, is_circle):
    files = {
        "lib.rs": "mod a;\nmod b;\npub use a::A;",
        "a.rs": "use crate::b::C;\npub struct A(C);",
        "b/mod.rs": "mod c;\npub use c::C;",
        "b/c.rs": f"pub struct C;\n{code}",
    }
    (tmp_path / "b").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text + "\n")
    assert bool(circles(tmp_path)) is is_circle
