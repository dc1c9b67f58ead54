"""A command that runs on every machine of a `dev` cluster, while a customer orders all the time.

vm-tests/applications/django_hosts.py does this with containers, a floating address and services that run once.
"""

import os
import random
import shutil
import socket
import sqlite3
import sys
import time
from contextlib import ExitStack, closing

import pytest

from harness import wait_for
from harness.deploys import outcomes, phase, running, safety, until_served
from harness.exit_codes import CONFIG, RELEASE_FAILED, UNAVAILABLE, USAGE
from harness.guards import LONG_LEASE, Guard, status_of
from harness.processes import free_port
from harness.shop import Customer, Site
from harness.shop import __file__ as shop_program

ALL_RUNNING = {"n1": "running", "n2": "running", "n3": "running"}
# The pauses of a busy machine must not end a lease.
LEASE = ["--lease", "20s"]


@pytest.fixture
def site(shop):
    return Site(shop.cluster, int(shop.name.removeprefix("shop")))


def ask(port, request):
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
        connection.sendall(request.encode())
        return connection.recv(100).decode()


def problems(site):
    return [one["text"] for one in safety(site)["problems"] if one["text"].startswith(site.name)]


def check_orders(site, customer):
    """No request has failed, and each order is there once."""
    assert (customer.failures, customer.refusals, site.lost(customer)) == (0, 0, set())
    assert len(site.rows("orders")) == len(site.column("orders"))


def test_no_request_fails_in_good_and_bad_deploys_and_a_rollback(site, measured):
    site.add([*LEASE, *site.version("v1")])
    assert (site.instances(), site.rows("migrations")) == (ALL_RUNNING, ["v1"])
    with Customer(site.port) as customer:
        done = site.ask("update", *site.version("v2"))
        assert f"the restore point before-{site.name}-2 " in done.stderr
        assert "is running on n1, n2, n3" in done.stdout and site.rows("starts")[3:] == ["v2"] * 3
        for version, why in [
            (site.version("v3", exit_code=7), "release command has failed (exit status: 7)"),
            (site.version("v4", "brief"), "exits before it is ready"),
        ]:
            before = len(site.rows("starts"))
            done = site.ask("update", *version, check=False)
            assert done.returncode == UNAVAILABLE and why in done.stderr, done.stderr
            assert site.instances() == ALL_RUNNING
            assert site.rows("starts")[before:].count("v2") == 1, "the other two were left alone"
        until_served(customer, "v2")
        of_v2 = set(customer.acknowledged.copy())
        site.ask("rollback", "1", "--keep-data", "--yes")
        until_served(customer, "v1")
    measured(f"the longest wait in a rolling deploy: {max(customer.waits):.2f} s")
    check_orders(site, customer)
    assert customer.versions() == {"v1", "v2"} and of_v2 <= site.column("orders")
    assert site.rows("migrations") == ["v1", "v2", "v3", "v4"]
    assert outcomes(site)[1:] == ["update passed", *["update taken_back"] * 2, "rollback passed"]
    assert not problems(site)

    # The data of release 1 are those of the restore point, although it was made while orders came in.
    in_point = site.cluster.directory.with_name(f"{site.name}.db")
    point = ["--at", f"before-{site.name}-2", in_point, "--dir", site.cluster.directory]
    site.cluster.command("restore", f"{site.name}/shop.db", *point)
    site.ask("rollback", "1", "--yes")
    assert (site.instances(), site.rows("migrations")) == (ALL_RUNNING, ["v1"])
    with closing(sqlite3.connect(in_point)) as database:
        assert site.rows("orders") == [id for (id,) in database.execute("select * from orders")]


def test_a_failed_deploy_does_not_claim_to_bring_back_code_that_was_replaced(site, tmp_path):
    program = tmp_path / "shop.py"
    shutil.copy(shop_program, program)
    version = [program if word == shop_program else word for word in site.version("v1")]
    site.add([*LEASE, *version])
    program.write_text("raise SystemExit(1)")
    with Customer(site.port) as customer:
        done = site.ask("update", "--yes", check=False)
        assert done.returncode == RELEASE_FAILED and "put the earlier code back" in done.stderr
        assert "you have to bring the earlier code back" in done.stdout + done.stderr
        shutil.copy(shop_program, program)
        # An instance that has just started with the broken code would fail during the restart.
        wait_for(lambda: site.instances() == ALL_RUNNING, 120, "the failed instance")
        site.ask("restart")
        wait_for(lambda: site.instances() == ALL_RUNNING, 120, "all instances")
    check_orders(site, customer)


def test_the_commands_work_and_an_update_changes_the_mode(site, shop):
    site.add([*LEASE, *site.version("v1")])
    directory = ["--dir", site.cluster.directory]
    with Customer(site.port) as customer:
        runs = [
            site.ask(
                "exec", "--node", node.name, "--if-active", "--", "printenv", "LITEFS_PY_APP_NODE"
            )
            for node in site.cluster.nodes
        ]
        active = site.status()["node"]
        assert [done.stdout for done in runs if done.stdout] == [f"{active}\n"]
        site.cluster.command("app", "drain", active, *directory)
        assert site.instances() == ALL_RUNNING | {active: "stopped"}
        assert site.status()["node"] not in (active, None)
        site.cluster.command("app", "undrain", active, *directory)
        wait_for(lambda: site.instances() == ALL_RUNNING, 60, "the third instance")
        assert f"{active} is its active machine" in site.ask("move", "--to", active).stdout
        before = len(site.rows("starts"))
        site.ask("restart")
        assert len(site.rows("starts")) == before + 3
        logged = site.ask("logs").stdout
        assert logged.count("running the release command") == 1
        assert all(f"{node} " in logged for node in ALL_RUNNING)

        unset = ["--unset", "every-machine", "--unset", "release-command"]
        done = site.ask("update", *unset, *shop.version("v2"))
        assert "because --every-machine changes" in done.stdout and "instances" not in site.status()
        until_served(customer, "v2")
        site.ask("update", *site.version("v3"))
        until_served(customer, "v3")
    check_orders(site, customer)
    assert (site.instances(), site.rows("migrations")) == (ALL_RUNNING, ["v1", "v3"])
    assert site.ask("stop").stdout == f"{site.name} is stopped\n"
    site.ask("update", *site.version("v4"))
    assert "is running on n1, n2, n3" in site.ask("start").stdout
    assert site.rows("migrations") == ["v1", "v3", "v4"]


def test_an_instance_that_fails_counts_for_the_safety(site, tmp_path):
    site.add([*LEASE, *site.version("v1", "late", str(tmp_path / "end"))])
    (tmp_path / "end").touch()
    wait_for(lambda: safety(site)["level"] == "failing", 60, "the outage")
    (tmp_path / "end").unlink()
    wait_for(lambda: site.instances() == ALL_RUNNING, 60, "the instances")

    site.ask("stop")
    site.ask("update", *site.version("v2", "local", "/n2/"))
    site.ask("start")
    wait_for(lambda: site.instances() == ALL_RUNNING | {"n2": "failed"}, 60, "the failure")
    assert any("does not work on n2; it last failed on n2" in text for text in problems(site))
    assert [ask(site.port, str(order)) for order in range(12)] == ["v2"] * 12


@pytest.mark.parametrize(
    ("options", "why"),
    [
        (["--every-machine", "--write-behind"], "needs a single writer"),
        (["--every-machine", "--with", "other"], "this one is on all"),
        (["--every-machine", "--once", "cron"], "services of a Compose project"),
        (["--release-command", "true"], "need --every-machine"),
        (["--every-machine", "--to", ":9"], "each gets its own address"),
    ],
)
def test_what_makes_no_sense_is_refused_with_the_reason(cluster, options, why):
    words = ["app", "add", "web", "--dir", cluster.directory, "--yes", *options, "--", "sleep", "9"]
    done = cluster.command(*words, check=False)
    assert done.returncode == USAGE and why in done.stderr, done.stderr


def test_the_files_of_a_database_server_are_not_shared(cluster):
    (cluster.nodes[0].mount / "server/17/main").mkdir(parents=True)
    (cluster.nodes[0].mount / "server/17/main/PG_VERSION").touch()
    words = ["app", "add", "server", "--dir", cluster.directory, "--every-machine", "--yes"]
    done = cluster.command(*words, "--", "sleep", "9", check=False)
    assert done.returncode == CONFIG and "files of PostgreSQL" in done.stderr, done.stderr


def test_a_client_gets_the_local_instance_and_otherwise_another(cluster, tmp_path):
    """Each machine has its own port here, and its name as the version. That of n1 passes its check while a file exists."""
    is_healthy = tmp_path / "healthy"
    is_healthy.touch()
    with ExitStack() as stack:
        stack.callback(cluster.nodes[0].by_socket, "/applications/web", "DELETE")
        guards = []
        for node in cluster.nodes:
            ports = free_port(), free_port()
            flaw = ["slow", is_healthy] * (node.name == "n1")
            command = [sys.executable, "-I", shop_program, ports[1], node.name, *flaw]
            health = ["--health", f"http://127.0.0.1:{ports[1]}/", "--health-interval", "200ms"]
            options = ["--every-machine", *LONG_LEASE, *health, "--health-failures", "10000"]
            guards.append(Guard(node, "web", *options, ports=ports, command=command))
            stack.callback(guards[-1].stop)
            guards[-1].start()

        def until_ready(count):
            def is_so(node):
                instances = status_of(node, "web")["instances"].values()
                return [one["state"] for one in instances].count("running") == count

            wait_for(lambda: all(map(is_so, cluster.nodes)), 60, f"{count} instances")

        until_ready(3)
        for order in range(60):
            writer, reader = guards[order % 3], guards[(order + 1) % 3]
            assert ask(writer.port, str(order)) in ALL_RUNNING
            assert ask(reader.port, f"?{order}") == "1", "a new connection sees all commits"
        # A busy machine may be slow once, and its client then goes elsewhere.
        for guard in guards:
            answers = [ask(guard.port, "100") for _ in range(9)]
            assert answers.count(guard.node.name) > 4, answers
        is_healthy.unlink()
        until_ready(2)
        assert {ask(guards[0].port, "100") for _ in range(20)} == {"n2", "n3"}
        is_healthy.touch()
        wait_for(lambda: ask(guards[0].port, "100") == "n1", 60, "the local instance")
        assert len(guards[0].log().split("starting the application")) == 2, "it was not restarted"


@pytest.mark.slow
def test_a_deploy_ends_on_all_machines_whenever_its_command_or_a_machine_dies(site, cluster):
    seed = int(os.environ.get("LITEFS_PY_SEED", random.randrange(10**6)))
    print("LITEFS_PY_SEED", seed)
    chance = random.Random(seed)
    with Customer(site.add().port) as customer:
        for turn in range(int(os.environ.get("LITEFS_PY_ROUNDS", 8))):
            version = chance.choice([[f"good{turn}"], [f"bad{turn}", "brief"]])
            words = ["update", "--node", chance.choice(cluster.nodes).name, *site.version(*version)]
            with running(cluster, site.words(*words)):
                # This chooses the step at which the fault strikes.
                time.sleep(chance.uniform(0, 16))
                if chance.random() < 0.7:
                    cluster.kill(chance.choice(cluster.nodes))
                    time.sleep(chance.uniform(0, 8))
            cluster.heal()
            wait_for(lambda: phase(site) is None, 180, f"the end of {words}")
            wait_for(lambda: site.instances() == ALL_RUNNING, 120, "the instances")
            assert len({ask(site.port, str(time.time_ns())) for _ in range(20)}) == 1
    assert site.lost(customer) == set() and not [it for it in customer.versions() if "bad" in it]
    for table in ("orders", "migrations"):
        assert len(site.rows(table)) == len(site.column(table))
