"""Prometheus scrapes itself. It appends the samples to a log that it keeps open and does not sync."""

import json

from failover import program

from harness import run, wait_for

# The number of samples that each machine takes, at least.
SAMPLES = 20


def start(site):
    address, config = f"127.0.0.1:{site.port}", site.local / "prometheus.yml"
    job = {"job_name": "self", "static_configs": [{"targets": [address]}]}
    config.write_text(json.dumps({"global": {"scrape_interval": "250ms"}, "scrape_configs": [job]}))
    options = [f"--config.file={config}", f"--web.listen-address={address}"]
    options += [f"--storage.tsdb.path={site.directory}", "--web.enable-admin-api"]
    site.start(program("prometheus"), *options, ready="/-/ready")


def samples(site):
    """Returns the time and the value of each sample of one series."""
    series = site.ask("/api/v1/query?query=scrape_duration_seconds[1h]")["data"]["result"]
    return {tuple(sample) for one in series for sample in one["values"]}


def take_samples(site):
    wanted = len(samples(site)) + SAMPLES
    wait_for(lambda: len(samples(site)) >= wanted, 60, f"{wanted} samples")
    return samples(site)


def test_prometheus_fails_over_to_another_node(site):
    """written-back: every sample that a query showed 5 s before the loss is still there. Prometheus writes on until
    its machine is lost."""
    start(site)
    before = take_samples(site)
    site.lose_machine()
    start(site)
    assert before <= samples(site)
    assert before < take_samples(site)
    # A snapshot links the files of the blocks that exist, after it has written one of the newest samples.
    name = site.ask("/api/v1/admin/tsdb/snapshot", {})["data"]["name"]
    assert run("find", site.directory / "snapshots" / name, "-name", "index", "-size", "+0").stdout
