"""What the tests of updates and rollbacks ask of a `Shop` and its cluster."""

import json
import subprocess
import time
from contextlib import contextmanager

from harness.processes import wait_for

# How long a slow bucket takes for each request.
SLOW_BUCKET_SECONDS = 0.1


def set_backup(cluster, *targets):
    settings = json.dumps([target.settings for target in targets])
    cluster.command("config", "set", "backup.targets", settings, "--dir", cluster.directory)


def slow_bucket(s3, relay, name):
    """A target that lags behind one in a directory."""
    relay.is_refused = lambda _: time.sleep(SLOW_BUCKET_SECONDS)
    return s3.target(f"backups/{name}", port=relay.server_port)


def history(shop):
    return json.loads(shop.ask("history", "--json").stdout)


def outcomes(shop):
    return [f"{one['kind']} {one['outcome']}" for one in history(shop)["releases"]]


def phase(shop):
    return (history(shop)["operation"] or {}).get("phase")


def safety(shop):
    done = shop.cluster.command("status", "--json", "--dir", shop.cluster.directory, check=False)
    return json.loads(done.stdout)["safety"]


def until_served(customer, version):
    """Waits for some more orders, the last of which this version takes."""
    wanted = len(customer.acknowledged) + 3

    def is_served():
        versions = list(customer.acknowledged.copy().values())
        return len(versions) >= wanted and versions[-1] == version

    wait_for(is_served, 60, f"orders at {version}")


@contextmanager
def running(cluster, words):
    """A command that is killed at the end of the block."""
    command = subprocess.Popen([cluster.program, *map(str, words)], stdin=subprocess.DEVNULL)
    try:
        yield command
    finally:
        command.kill()
        command.wait()
