"""Monitoring: /metrics with the manual, dashboard and alerts that use it, systemd's status line, and the log of a
failover."""

import json
import os
import re
import signal
import subprocess
import time

import pytest
import yaml

from harness import ROOT, die_with_parent, end_process, wait_for
from harness.backups import Target, back_up, backing_up
from harness.event_stream import Receiver
from harness.guards import running
from harness.processes import TIMEOUT_FACTOR
from harness.systemd import Systemd

DOCS = ROOT / "docs"

NAME = re.compile(r"\b(?:litefs_py|process)_[a-z_]+")
SAMPLE = re.compile(r"^([a-z_:]+)(?:\{(.*)\})? (-?[0-9.e+-]+|NaN|[+]Inf)$")
LABEL = re.compile(r'([a-z_]+)="((?:[^"\\]|\\.)*)"')

# Metrics use Prometheus' base units, and no multiples of them (https://prometheus.io/docs/practices/naming).
NOT_BASE = (
    "milliseconds",
    "microseconds",
    "minutes",
    "hours",
    "kilobytes",
    "megabytes",
    "_ms",
    "percent",
)
# The labels and their allowed values. At most a thousand databases get a label.
LABELS = {
    "area",
    "kind",
    "subject",
    "planned",
    "outcome",
    "role",
    "member",
    "version",
    "database",
    "certificate",
    "target",
    "application",
    "witness",
    "le",
}


class Metrics:
    """A strict parser for the text format 0.0.4."""

    def __init__(self, text):
        self.kinds, self.help, self.samples = {}, {}, []
        for line in text.splitlines():
            if line.startswith("# HELP "):
                name, self.help[name] = line[7:].split(" ", 1)[0], line[7:].partition(" ")[2]
            elif line.startswith("# TYPE "):
                name, kind = line[7:].split(" ")
                assert name not in self.kinds, f"{name} is there twice"
                self.kinds[name] = kind
            else:
                found = SAMPLE.match(line)
                assert found, f"no sample: {line!r}"
                name, labels, value = found.groups()
                self.samples.append((name, dict(LABEL.findall(labels or "")), float(value)))

    def family(self, sample):
        """The samples of a histogram have suffixes."""
        for suffix in ("_bucket", "_sum", "_count"):
            if self.kinds.get(sample.removesuffix(suffix)) == "histogram":
                return sample.removesuffix(suffix)
        return sample

    def value(self, name, **labels):
        found = [v for n, has, v in self.samples if n == name and labels.items() <= has.items()]
        assert len(found) == 1, f"{name} {labels}: {found}"
        return found[0]


def scrape(node):
    return Metrics(node.ask("/metrics")[1])


@pytest.fixture
def metrics(cluster, db, tmp_path):
    """The metrics of a leader that has done some work."""
    cluster.create(db, "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    target = Target.in_directory(tmp_path / "backup")
    with backing_up(cluster.nodes, target), Receiver(cluster.nodes) as receiver:
        back_up(cluster.leader())
        wait_for(lambda: receiver.events, 30, "the webhook's first request")
        with running(cluster.leader(), "web"):
            return scrape(cluster.leader())


def test_metrics_follow_the_conventions_of_prometheus(metrics):
    """This checks the rules of `promtool check metrics`, and that no label has unbounded values."""
    names = {metrics.family(name) for name, _, _ in metrics.samples}
    assert names == set(metrics.kinds) == set(metrics.help)
    for name, kind in metrics.kinds.items():
        assert metrics.help[name].strip(), f"{name} has no help"
        assert re.fullmatch(r"(litefs_py|process)_[a-z_]+", name)
        assert (kind == "counter") == name.endswith("_total"), f"{name} is a {kind}"
        assert not any(unit in name for unit in NOT_BASE), f"{name}: use the base unit"
        assert kind in ("counter", "gauge", "histogram"), f"{name} is a {kind}"
    for name, labels, value in metrics.samples:
        assert set(labels) <= LABELS, f"{name} {labels}"
        assert value == value and value >= 0, f"{name} is {value}"
    seen = [(name, sorted(labels.items())) for name, labels, _ in metrics.samples]
    assert len(seen) == len({str(x) for x in seen}), "a series is there twice"


def test_metrics_have_correct_values(cluster, metrics, db):
    leader = cluster.leader()

    def primaries():
        return sum(scrape(node).value("litefs_py_primary") for node in cluster.nodes)

    assert wait_for(primaries, 15, "a primary") == 1
    assert metrics.value("litefs_py_raft_role", role="leader") == 1
    assert metrics.value("litefs_py_raft_role", role="follower") == 0
    assert metrics.value("litefs_py_members") == metrics.value("litefs_py_members_up") == 3
    wait_for(lambda: scrape(leader).value("litefs_py_quorum_age_seconds") < 1, 30, "a new contact")
    for name, value in {
        "running": 1,
        "here": 1,
        "stopped": 0,
        "standbys": 0,
        "grants_total": 1,
    }.items():
        assert metrics.value(f"litefs_py_application_{name}", application="web") == value
    there = leader.databases()[db]
    assert metrics.value("litefs_py_database_txid", database=db) == int(there["position"][:16], 16)
    assert metrics.value("litefs_py_database_bytes", database=db) == 4096 * there["pages"]
    for node in cluster.nodes:
        wait_for(
            lambda n=node: scrape(n).value("litefs_py_database_lag_transactions", database=db) == 0
        )
    free = os.statvfs(leader.data)
    shown = metrics.value("litefs_py_disk_free_bytes")
    assert abs(shown - free.f_bavail * free.f_frsize) < 5e9
    two_years = metrics.value("litefs_py_certificate_expiry_timestamp_seconds", certificate="node")
    assert 700 * 86400 < two_years - time.time() < 740 * 86400
    assert abs(metrics.value("process_resident_memory_bytes") - leader.resident()) < 50e6
    assert 0 <= time.time() - metrics.value("process_start_time_seconds") < 600
    assert 3 < metrics.value("process_open_fds") < metrics.value("process_max_fds")


def test_openmetrics_is_served_on_request(cluster):
    import http.client

    connection = http.client.HTTPConnection(
        cluster.leader().api.split("//")[1], timeout=5 * TIMEOUT_FACTOR
    )
    connection.request("GET", "/metrics", headers={"Accept": "application/openmetrics-text"})
    answer = connection.getresponse()
    assert answer.headers.get_content_type() == "application/openmetrics-text"
    assert answer.read().decode().endswith("# EOF\n")


def test_manual_dashboard_and_alerts_use_existing_metrics(metrics):
    """Each name that they use exists; each metric is in the manual, and in the dashboard."""
    # test_witness.py has a cluster with a witness, and test_problems.py one with problems.
    there = {
        *metrics.kinds,
        "litefs_py_witness_usable",
        "litefs_py_witness_one_copy",
        "litefs_py_problems",
    }
    tables = "".join(
        x for x in (DOCS / "reference/metrics.md").read_text().splitlines(True) if x[0] == "|"
    )
    assert set(NAME.findall(tables)) == there
    dashboard = json.loads((DOCS / "reference/grafana-dashboard.json").read_text())
    targets = [t for panel in dashboard["panels"] for t in panel["targets"]]
    assert {metrics.family(n) for t in targets for n in NAME.findall(t["expr"])} == there
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
    assert all(panel["title"] and panel["gridPos"] for panel in dashboard["panels"])
    groups = yaml.safe_load((DOCS / "reference/alerts.yml").read_text())["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    for rule in rules:
        used = {metrics.family(name) for name in NAME.findall(rule["expr"])}
        assert used <= there, f"{rule['alert']}: {used - there}"
        # `up` is Prometheus' own.
        assert used or "up{" in rule["expr"], rule["alert"]
        assert rule["labels"]["severity"] in ("critical", "warning")
        assert rule["annotations"].keys() == {"summary", "description"}
    assert len({rule["alert"] for rule in rules}) == len(rules)
    schemas = json.loads((DOCS / "reference/openapi.json").read_text())["components"]["schemas"]
    selected = "|".join(re.findall(r'kind=~?"([^"]*)"', " ".join(rule["expr"] for rule in rules)))
    assert set(selected.split("|")) <= set(schemas["ProblemKind"]["enum"])


# The log


def told(node, since):
    """Returns the node's log lines of level info and above since then. They may include the end of other tests'
    writes."""
    lines = node.log()[since:].splitlines()
    return [line for line in lines if re.search(r" (INFO|WARN|ERROR) ", line)]


def beside_elections(lines):
    """On an overloaded machine one election may follow another, and each is logged."""
    return [line for line in lines if " leads: " not in line]


def test_a_failover_is_logged_in_a_few_lines(cluster, db):
    cluster.create(db, "PRAGMA journal_mode = wal", "CREATE TABLE t(x)")
    leader, survivors = cluster.leader(), cluster.followers()
    marks = {node: len(node.log()) for node in survivors}
    cluster.kill(leader)
    said = re.compile(f"n[1-3] leads: the process of {leader} died; no leader for [0-9]+ ms")
    # A node may hear of the new leader before it notices the loss of the old one.
    lost = re.compile(f"{leader}(, the leader,)? is lost: its process has ended")
    logs = lambda: "".join(node.log()[marks[node] :] for node in survivors)  # noqa: E731
    wait_for(lambda: said.search(logs()), 10, "whoever took office to tell why")
    for node in survivors:
        wait_for(lambda n=node: " leads: " in n.log()[marks[n] :], 10, f"{node} to tell who leads")
        wait_for(lambda n=node: lost.search(n.log()[marks[n] :]), 10, f"{node} to tell why")
        lines = told(node, marks[node])
        assert len(beside_elections(lines)) <= 3, "\n".join(lines)
    cluster.restart(leader)
    for node in survivors:
        back = f"connected to {leader} again"
        wait_for(lambda n=node: back in n.log()[marks[n] :], 10, f"{node} to tell the end")
        lines = told(node, marks[node])
        assert len(beside_elections(lines)) <= 5, "\n".join(lines)


def test_a_lost_quorum_is_logged(cluster):
    node, others = cluster.nodes[0], cluster.nodes[1:]
    mark = len(node.log())
    for other in others:
        cluster.pause(other)
    wait_for(lambda: "no quorum answers" in node.log()[mark:], 15)
    for other in others:
        cluster.resume(other)
    wait_for(lambda: "a quorum answers again" in node.log()[mark:], 15)


# systemd


def test_systemd_is_notified(make_cluster, tmp_path):
    """The node sends READY, a current STATUS, watchdog pings and STOPPING."""
    cluster = make_cluster(nodes=1)
    config = cluster.nodes[0].config
    database = cluster.nodes[0].db("status.db")
    cluster.stop()
    systemd = Systemd(tmp_path / "notify")
    environment = os.environ | {"NOTIFY_SOCKET": systemd.path, "WATCHDOG_USEC": "600000"}
    process = subprocess.Popen(
        [cluster.program, "node", "--config", config],
        env=environment,
        stderr=open(tmp_path / "log", "w"),
        preexec_fn=die_with_parent,
    )
    try:
        wait_for(lambda: "READY=1" in systemd.read(), 30, "READY")
        wait_for(lambda: systemd.status().startswith("leader, term "), 10, "the role")
        wait_for(lambda: "1 of 1 members up, in step" in systemd.status(), 10, "the lag")
        sqlite = ["sqlite3", "-cmd", ".timeout 5000", database, "CREATE TABLE t(x)"]
        subprocess.run(sqlite, check=True, timeout=30)
        wait_for(lambda: re.search(r"; status\.db [1-9a-f]", systemd.status()), 10, "the position")
        pings = systemd.read().count("WATCHDOG=1")
        wait_for(lambda: systemd.read().count("WATCHDOG=1") > pings + 2, 10, "the watchdog")
        quiet = len([x for x in systemd.read() if x.startswith("STATUS=")])
        wait_for(lambda: systemd.read().count("WATCHDOG=1") > pings + 8, 10, "the watchdog")
        said = len([x for x in systemd.read() if x.startswith("STATUS=")])
        assert said - quiet <= 2, "nothing changes, so nothing is said"
    finally:
        process.send_signal(signal.SIGTERM)
        end_process(process)
    assert "STOPPING=1" in systemd.read()
