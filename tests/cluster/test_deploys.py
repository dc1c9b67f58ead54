"""Updates, rollbacks and restores of an added command on a `dev` cluster, while a customer orders all the time."""

import json
import os
import signal
import socket
import subprocess
import tempfile
import time

import pytest

from harness import wait_for
from harness.deploys import history, outcomes, phase, running, safety, set_backup, until_served
from harness.exit_codes import DATA, NO_INPUT, RELEASE_FAILED, UNAVAILABLE, USAGE
from harness.shop import Customer, Queue


def test_a_client_loses_nothing_in_good_broken_and_unhealthy_updates(shop, measured):
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        began = time.monotonic()
        shop.ask("update", *shop.version("v2"))
        until_served(customer, "v2")
        measured(f"the pause of an update: {customer.longest_pause(began):.2f} s")
        for flaw, why in [("broken", "exits before it is ready"), ("unhealthy", "answered 500")]:
            version = shop.version("bad", flaw)
            done = shop.ask("update", "--start-timeout", "3s", *version, check=False)
            assert done.returncode == UNAVAILABLE and why in done.stderr, done.stderr
            assert "equal those at the stop (entry " in done.stdout + done.stderr
            assert "was taken back" in done.stderr and "--force" not in done.stderr
            until_served(customer, "v2")
    assert (shop.lost(customer), customer.refusals) == (set(), 0)
    assert customer.versions() == shop.column("starts") == {"v1", "v2"}
    assert outcomes(shop) == ["add passed", "update passed", *["update taken_back"] * 2]
    listed = shop.ask("history").stdout
    assert "passed (present)" in listed.splitlines()[2] and "bad unhealthy" in listed


def test_any_release_comes_back_with_its_data_and_that_can_be_undone(shop):
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        assert "no earlier release" in shop.ask("rollback", "--yes", check=False).stderr
        for version in ("v2", "v3", "v4"):
            # Each update would otherwise watch its release for some seconds.
            with running(shop.cluster, shop.words("update", *shop.version(version))):
                until_served(customer, version)
    orders = shop.column("orders")
    of_v1 = {number for number, version in customer.acknowledged.items() if version == "v1"}

    unconfirmed = shop.ask("rollback", "1", check=False)
    assert unconfirmed.returncode == USAGE and "transactions in shop" in unconfirmed.stdout
    assert shop.ask("rollback", "9", "--yes", check=False).returncode == NO_INPUT
    assert shop.column("orders") == orders and len(outcomes(shop)) == 4

    shop.ask("rollback", "1", "--yes")
    assert shop.column("starts") == {"v1"}
    assert shop.lost(customer) == set(customer.acknowledged) - of_v1
    with running(shop.cluster, shop.words("rollback", "--yes")):
        wait_for(lambda: outcomes(shop)[5:] == ["rollback passed"], 60, "the second rollback")
    assert shop.column("orders") == orders
    with Customer(shop.port) as later:
        until_served(later, "v4")
        with running(shop.cluster, shop.words("rollback", "2", "--keep-data", "--yes")):
            until_served(later, "v2")
    assert (shop.lost(customer), shop.lost(later), later.refusals) == (set(), set(), 0)


def test_the_cluster_finishes_a_slow_update_whose_command_is_killed(shop, tmp_path):
    with Customer(shop.add().port) as customer:
        with running(
            shop.cluster, shop.words("update", *shop.version("v2", "slow", tmp_path / "go"))
        ):
            wait_for(
                lambda: phase(shop) == "trial" and "v2" in shop.column("starts"), 60, "the trial"
            )
        assert safety(shop)["level"] == "failing"
        assert "update is under way" in shop.ask("stop", check=False).stderr
        assert "v2" not in customer.versions()
        (tmp_path / "go").touch()
        until_served(customer, "v2")
    assert (shop.lost(customer), customer.refusals) == (set(), 0)
    assert outcomes(shop) == ["add passed", "update passed"]


def test_the_cluster_takes_a_bad_update_back_when_its_machine_dies(shop, cluster):
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        bad = ["--node", "n1", "--start-timeout", "4s", *shop.version("bad", "unhealthy")]
        with running(cluster, shop.words("update", *bad)):
            wait_for(
                lambda: phase(shop) == "trial" and "bad" in shop.column("starts"), 60, "the trial"
            )
        cluster.kill(cluster.nodes[0])
        wait_for(lambda: outcomes(shop)[1] == "update taken_back", 90, "the way back")
        with Customer(shop.port) as later:
            until_served(later, "v1")
    assert (shop.lost(customer), shop.column("starts")) == (set(), {"v1"})


def test_only_root_gives_an_operation_its_definition(shop, cluster):
    def act(action):
        body = json.dumps({"worker": 1, "action": action})
        socket = ["--unix-socket", cluster.directory / "n1/api.sock"]
        url = f"http://node/applications/{shop.name}/operation"
        return subprocess.check_output(["curl", "-s", *socket, url, "-d", body], text=True)

    definition = history(shop.add())["releases"][0]["definition"]
    assert "preparing" in act({"begin": {"kind": "update", "revision": 1, "software": ""}})
    offer = {"definition": definition, "software": "", "changes_software": False}
    assert "only root" in act({"offer": offer})
    assert "one line" in act({"cancel": {"why": "a\nb"}})
    act({"cancel": {"why": ""}})
    assert history(shop)["operation"] is None and outcomes(shop) == ["add passed"]


def test_a_release_that_fails_after_its_first_check_keeps_what_clients_wrote(shop, tmp_path):
    with Customer(shop.add().port) as customer:
        words = shop.words("update", *shop.version("v2", "late", tmp_path / "now"))
        command = subprocess.Popen(
            [shop.cluster.program, *map(str, words)], stderr=subprocess.PIPE, text=True
        )
        wait_for(lambda: "v2" in customer.versions(), 60, "the new version")
        (tmp_path / "now").touch()
        said = command.communicate(timeout=120)[1]
        assert command.returncode == RELEASE_FAILED and "failed after its first check" in said
        assert f"app rollback {shop.name} --keep-data" in said
        wait_for(lambda: "app rollback" in json.dumps(safety(shop)), 90, "the problem")
        shop.ask("rollback", "--keep-data", "--yes")
        until_served(customer, "v1")
    assert shop.lost(customer) == set()


@pytest.mark.parametrize("has_backup", [True, False])
def test_a_client_at_the_own_port_does_not_reach_a_release_that_fails(shop, has_backup):
    if not has_backup:
        set_backup(shop.cluster)
    with Customer(shop.add(is_forwarded=False).own_port) as customer:
        until_served(customer, "v1")
        bad = ["--start-timeout", "3s", *shop.version("bad", "unhealthy")]
        done = shop.ask("update", *bad, check=False)
        until_served(customer, "v1")
    assert done.returncode == UNAVAILABLE and "Clients wait" in done.stdout, done
    assert customer.versions() == shop.column("starts") == {"v1"} and shop.lost(customer) == set()


@pytest.mark.parametrize(("protocol", "dies"), [("tcp", False), ("udp", False), ("tcp", True)])
def test_an_order_that_a_failing_release_has_fetched_stays(shop, cluster, protocol, dies):
    """The log has to know of the connection before the release gets the order, because its machine may die next."""
    queue = Queue(protocol)
    with running(cluster, shop.add().words("update", *shop.version("bad", protocol, queue.port))):
        active = next(node for node in cluster.nodes if node.name == shop.status()["node"])
        queue.hand_out(timeout_seconds=120)
        if dies:
            cluster.kill(active)
        wait_for(lambda: phase(shop) is None, 120, "the end of the update")
    assert outcomes(shop)[1] == "update failed" and Queue.ORDER in shop.column("orders")


def test_an_order_that_has_come_through_a_unix_socket_stays(shop, cluster):
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as queue:
        queue.bind(f"{directory}/queue")
        queue.listen()
        queue.settimeout(120)
        update = shop.add().words("update", *shop.version("bad", "unix", f"{directory}/queue"))
        with running(cluster, update):
            with queue.accept()[0] as worker:
                worker.send(b"%d" % Queue.ORDER)
                assert worker.recv(100) == b"done"
                noticed = f"has connected to {directory}/queue"
                wait_for(lambda: noticed in shop.ask("logs").stdout, 60, "the guard")
            wait_for(lambda: phase(shop) is None, 120, "the end of the update")
    assert outcomes(shop)[1] == "update failed" and Queue.ORDER in shop.column("orders")


def test_a_release_that_has_talked_only_to_itself_is_taken_back(shop):
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        done = shop.ask("update", *shop.version("bad", "alone", 1), check=False)
        assert done.returncode == UNAVAILABLE and "was taken back" in done.stderr, done
    assert shop.lost(customer) == set()


def test_a_release_that_exits_fails_at_once_and_a_blind_rollback_discards_nothing(shop):
    with Customer(shop.add().port) as customer:
        shop.ask("update", *shop.version("v2"))
        until_served(customer, "v2")
        for failing in (
            ["--start-timeout", "1h", *shop.version("bad", "broken")],
            ["--data", "elsewhere", *shop.version("v3")],
        ):
            assert shop.ask("update", *failing, check=False).returncode
            done = shop.ask("rollback", "--yes", check=False)
            assert done.returncode == DATA and "nothing to roll back" in done.stderr, done
            until_served(customer, "v2")
            assert shop.lost(customer) == set()
            shop.ask("update", "--start-timeout", "1m", *shop.version("v2", len(outcomes(shop))))


def test_without_a_backup_a_broken_update_goes_back_from_a_copy(shop):
    set_backup(shop.cluster)
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
        assert (
            "taken back" in shop.ask("update", *shop.version("bad", "broken"), check=False).stderr
        )
        until_served(customer, "v1")
    assert (shop.lost(customer), customer.refusals) == (set(), 0)
    assert not list(shop.cluster.directory.glob(f"n*/apps/.undo/{shop.name}"))


def test_a_rollback_to_a_time_brings_the_release_of_that_time(shop):
    with Customer(shop.add().port) as customer:
        until_served(customer, "v1")
    shop.cluster.command("backup", "now", "--dir", shop.cluster.directory)
    moment, orders = time.time(), shop.column("orders")
    with Customer(shop.port) as later:
        until_served(later, "v1")
        shop.ask("update", *shop.version("v2"))
    shop.ask("rollback", "--at", f"@{moment:.3f}", "--yes")
    assert (shop.column("orders"), shop.column("starts")) == (orders, {"v1"})


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_an_interrupted_restore_leaves_no_application_stopped(shop, cluster, how):
    data = cluster.directory / "n1/mount" / shop.add().name
    cluster.command("backup", "now", "--dir", cluster.directory)
    moment = time.time()
    with Customer(shop.port) as customer:
        until_served(customer, "v1")
        # The restore has to remove these, which keeps it busy.
        for number in range(1000):
            (data / f"upload-{number}").touch()
        restore = ["restore", shop.name, "--in-place", "--at", f"@{moment:.3f}"]
        with running(cluster, [*restore, "--dir", cluster.directory, "--node", "n2"]) as command:
            wait_for(lambda: len(os.listdir(data)) < 1000, 60, "the first removal")
            command.send_signal(how)
            assert safety(shop)["level"] == "failing"
            wait_for(lambda: outcomes(shop)[1] == "restore taken_back", 120, "the way back")
        until_served(customer, "v1")
    assert (shop.lost(customer), len(list(data.glob("upload-*")))) == (set(), 1000)
