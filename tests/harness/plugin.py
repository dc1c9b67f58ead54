"""The pytest plugin of all suites, also of those in python/.

- Each process that runs tests has its own network and mount namespace. With `-n 3` there are three such processes,
  and each runs one file at a time, so clusters that run at the same time cannot see each other.
- Tests do not depend on the signals, umask, locale, time zone or proxies of whoever starts them.
- The files of a test file that has passed are removed at once (temporary.py).
- The JUnit report has the processor time of each test, including that of its nodes and clients.
"""

import os
import time

import pytest

from harness import isolation
from harness.processes import cpu_seconds_of_tree
from harness.temporary import Cleaner

CPU_SECONDS_BEFORE = pytest.StashKey()


def pytest_configure(config):
    is_worker = hasattr(config, "workerinput")
    if getattr(config.option, "numprocesses", None) and not is_worker:
        # This process only distributes the tests. Its workers need the machine's network to begin with.
        return
    config.pluginmanager.register(Cleaner(config))
    isolation.reset_inherited_state()
    time.tzset()
    if os.geteuid() == 0 and os.path.exists("/dev/fuse") and isolation.has_namespaces():
        isolation.enter_network_and_mounts()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[CPU_SECONDS_BEFORE] = cpu_seconds_of_tree(os.getpid())


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item, call):
    if call.when == "teardown" and CPU_SECONDS_BEFORE in item.stash:
        used = cpu_seconds_of_tree(os.getpid()) - item.stash[CPU_SECONDS_BEFORE]
        item.user_properties.append(("cpu_seconds", f"{max(used, 0):.2f}"))


@pytest.fixture
def measured(record_property):
    """Reports a figure. Figures are never asserted, because machines differ."""
    return lambda line: record_property("measured", line)


def pytest_terminal_summary(terminalreporter):
    """Says why tests were skipped, also without -rs, and what was measured."""
    stats = terminalreporter.stats
    for report in stats.get("skipped", []):
        terminalreporter.write_line(f"SKIPPED {report.nodeid}: {report.longrepr[2]}")
    # The report of a teardown that passed has no outcome word, and has all properties of its test.
    for report in stats.get("", []):
        for name, line in report.user_properties if report.when == "teardown" else ():
            if name == "measured":
                terminalreporter.write_line(f"MEASURED {line}")
