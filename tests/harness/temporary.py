"""A pytest plugin that empties the temporary directories of a test file once all of its tests have passed.

pytest keeps them until the end of the run, and the nodes of one suite leave over 15 GB.
"""

import shutil
from collections.abc import Generator
from pathlib import Path

import pytest


class Cleaner:
    def __init__(self, config: pytest.Config) -> None:
        self.config = config
        # The directories of earlier files, and of fixtures that outlive a file.
        self.kept: set[Path] = set()
        self.has_failed = False

    def directories(self) -> set[Path]:
        base = self.config._tmp_path_factory.getbasetemp()
        return {path for path in base.iterdir() if path.is_dir() and not path.is_symlink()}

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Generator:
        if fixturedef.scope not in ("package", "session"):
            return (yield)
        before = self.directories()
        try:
            return (yield)
        finally:
            self.kept |= self.directories() - before

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.has_failed |= report.failed

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator:
        result = yield
        if nextitem is None or nextitem.path != item.path:
            new = self.directories() - self.kept
            # The removal must not follow a bind mount to files elsewhere.
            mounts = Path("/proc/self/mountinfo").read_text(errors="replace")
            for directory in new:
                if self.has_failed or f"/{directory.name}" in mounts:
                    continue
                shutil.rmtree(directory, ignore_errors=True)
                # pytest would give the name to a later test.
                directory.mkdir(exist_ok=True)
            self.kept |= new
            self.has_failed = False
        return result
