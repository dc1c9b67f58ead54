"""Deploys whose command or machine dies at a random step. vm-tests/applications/deploy_faults.py does this with containers."""

import os
import random
import time

import pytest

from harness import wait_for
from harness.backups import Target
from harness.deploys import phase, running, set_backup, slow_bucket
from harness.shop import Customer


@pytest.mark.slow
@pytest.mark.parametrize("targets", [0, 1, 2])
def test_no_order_is_lost_whenever_a_command_or_a_machine_dies(
    shop, cluster, s3, relay, tmp_path, targets
):
    seed = int(os.environ.get("LITEFS_PY_SEED", random.randrange(10**6)))
    print("LITEFS_PY_SEED", seed)
    chance = random.Random(seed)
    both = [slow_bucket(s3, relay, shop.name), Target.in_directory(tmp_path / "disk")]
    set_backup(cluster, *both[2 - targets :])
    with Customer(shop.add().port) as forwarded, Customer(shop.own_port) as direct:
        shop.ask("update", *shop.version("v2"))
        for turn in range(int(os.environ.get("LITEFS_PY_ROUNDS", 10))):
            node = ["--node", chance.choice(cluster.nodes).name]
            update = ["update", *node, "--start-timeout", "4s"]
            version = chance.choice([[f"good{turn}"], ["bad", "broken"], ["bad", "unhealthy"]])
            change = chance.choice(["command", "link", "rollback"])
            if change == "rollback":
                words = ["rollback", *node, "--keep-data", "--force", "--yes"]
            elif change == "command":
                words = [*update, *shop.version(*version)]
            else:
                # A link that leads to bad code before the stop would let a failover run that code on its own.
                words = [*update, *shop.link(tmp_path, f"good{turn}")]
            with running(cluster, shop.words(*words)):
                # This chooses the step at which the fault strikes.
                time.sleep(chance.uniform(0, 3))
                if chance.random() < 0.6:
                    cluster.kill(chance.choice(cluster.nodes))
                    time.sleep(chance.uniform(0, 2))
            # Without a backup, only the machine of the command has the data from before.
            if not targets:
                cluster.heal()
            wait_for(lambda: phase(shop) is None, 180, f"the end of {words}")
            cluster.heal()
            if shop.status().get("is_halted"):
                shop.ask("start")
            for customer in (forwarded, direct):
                wanted = len(customer.acknowledged) + 3
                wait_for(lambda it=customer, n=wanted: len(it.acknowledged) > n, 90, "orders")
                assert shop.lost(customer) == set(), words
    assert "bad" not in forwarded.versions() | direct.versions() | shop.column("starts")
    set_backup(cluster)
