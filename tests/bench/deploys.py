"""How long a client of `--listen` waits during an update, beside the same application's plain restart."""

import time

from common import Bench
from table import Reach

from harness import wait_for
from harness.shop import Customer, Shop

# Beyond the application's own stop and start.
PAUSE_SECONDS_MAX = 2


def deploys(bench: Bench) -> None:
    cluster = bench.fresh_cluster()
    backup = bench.directory / "backup-of-deploys"
    backup.mkdir()
    cluster.command(
        "config", "set", "backup.targets", f"file://{backup}", "--dir", cluster.directory
    )
    shop = Shop(cluster).add()
    with Customer(shop.port) as customer:

        def pause(*words: object) -> float:
            began = time.monotonic()
            shop.ask(*words)
            count = len(customer.times)
            wait_for(lambda: len(customer.times) > count, 30, "an order")
            return customer.longest_pause(began)

        runs = range(bench.options.runs)
        restarts = [pause("restart") for _ in runs]
        updates = [pause("update", *shop.version(f"v{run + 2}")) for run in runs]
    assert not customer.refusals and not shop.lost(customer)
    reach = Reach(most=PAUSE_SECONDS_MAX + min(restarts))
    bench.note("app update: the pause", "s", updates, restarts, reach, beside="for a restart")
    bench.remove_cluster()
