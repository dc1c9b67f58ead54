"""The page of the cluster, in Debian's Chromium.

python/.venv/bin/pytest tests/browser     needs root, /dev/fuse and target/debug/litefs-py
"""

import shutil

import pytest

from harness.fixtures import (  # noqa: F401
    cluster,
    db,
    make_cluster,
    pytest_collection_modifyitems,
    shared_cluster,
)


@pytest.fixture(scope="session")
def chromium():
    playwright = pytest.importorskip("playwright.sync_api", reason="no Playwright")
    program = shutil.which("chromium") or pytest.skip("no Chromium on this machine")
    playwright.expect.set_options(timeout=60_000)
    with playwright.sync_playwright() as play:
        browser = play.chromium.launch(executable_path=program)
        yield browser
        browser.close()


def is_fault(said):
    """Failed requests are expected, because nodes die and ask for their token."""
    return said.type == "error" and "Failed to load resource" not in said.text


@pytest.fixture
def visit(chromium):
    """Opens a node's API in a browser. The page must not fail, violate its content security policy, or contact
    another host."""
    contexts, wrong = [], []

    def visit(node, **options):
        contexts.append(chromium.new_context(**options))
        page, origin = contexts[-1].new_page(), node.api.replace("0.0.0.0", "127.0.0.1")
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda error: wrong.append(error))
        page.on("dialog", lambda dialog: wrong.append(dialog))
        page.on("request", lambda asked: asked.url.startswith(origin) or wrong.append(asked.url))
        page.on("console", lambda said: is_fault(said) and wrong.append(said.text))
        page.goto(origin)
        return page

    yield visit
    for context in contexts:
        context.close()
    assert wrong == []
