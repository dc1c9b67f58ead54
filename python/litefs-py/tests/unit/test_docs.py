"""The manual says what the code does."""

import runpy
from pathlib import Path

ROOT = Path(__file__).parents[4]


def test_the_settings_page_is_up_to_date():
    made = runpy.run_path(str(ROOT / "python/tools/settings_docs.py"), run_name="tool")[
        "document"
    ]()
    assert made == (ROOT / "docs/reference/python-settings.md").read_text(), (
        "the page is stale; run make generate"
    )
