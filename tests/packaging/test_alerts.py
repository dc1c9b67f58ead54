"""Tests docs/reference/alerts.yml with promtool and the cases in alerts.yml beside this file. tests/cluster/test_monitoring.py
checks that the metrics exist."""

from conftest import HERE, ROOT, need

from harness import run


def test_alerts_fire_as_specified():
    need("promtool")
    run("promtool", "check", "rules", ROOT / "docs/reference/alerts.yml")
    run("promtool", "test", "rules", HERE / "alerts.yml")
