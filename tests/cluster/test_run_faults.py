"""one-instance: the schedules that break simpler designs, on machines in namespaces. The client only knows the floating
address, and the application counts in memory, so that a second writer shows."""

import json
import re
import signal
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

from harness import LONG, PROGRAM, SqlError, is_alive, run, wait_for
from harness.applications import Program, shell
from harness.client_network import FRONT, add_own_address, client_network, ip, plug_in
from harness.guards import (
    LONG_LEASE,
    application_name,
    check_counts,
    get,
    status_of,
    wait_for_state,
)
from harness.machine import Machine
from harness.network import between
from harness.processes import TIMEOUT_FACTOR, children, end_process, spawn
from harness.site import ADDRESS, PORT, TO, Site


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"), PROGRAM)
    try:
        yield site.start()
    finally:
        site.clear()


@pytest.fixture
def name(request):
    return application_name(request.node.name)


@pytest.fixture
def site(shared_site, name):
    yield shared_site
    shared_site.heal()
    # The next test needs the address. A guard that was killed stays known until its lease has run out.
    forget = ["app", "forget", name]
    leader = shared_site.leader()
    wait_for(
        lambda: not status_of(leader, name) or not leader.ask_cli(*forget, check=False).returncode,
        LONG,
    )


def start(site, name, holder, *options, standbys=None, extra=(), **more):
    """Runs the application on `holder`. Returns its guard, and the first answer."""
    others = [one for one in site.nodes if one is not holder] if standbys is None else standbys
    guards = [site.guard(machine, name, *options, **more) for machine in (holder, *others)]
    for guard in guards:
        guard.command += extra
        guard.start()
        wait_for_state(guard.node, name, "running")
    return guards[0], site.answer("/count", host=holder.address)


def count_directly(site, machine):
    """Asks the instance on this machine, whatever its guard says."""
    return site.call(lambda: get("127.0.0.1", TO, "/count"), on=machine)


def test_the_application_fails_over_when_the_leader_loses_power(site, name):
    holder = site.leader()
    _, before = start(site, name, holder)
    holder.power_off()
    after = site.answer("/count", other_than=holder)
    assert after["count"] == before["count"] + 1
    check_counts(site.node(after["node"]), name, [before, after])


def test_a_paused_machine_wakes_up_and_writes_nothing(site, name):
    """An instance cannot write after its grant has ended. The clock of a paused virtual machine stands still, so its
    guard sleeps on while the instance runs."""
    holder = site.followers()[0]
    # With a lock, the node would kill the instance before the grant has to refuse its writes.
    guard, before = start(site, name, holder, extra=["--no-lock"])
    sleepers = [guard.process.pid, *children(guard.process.pid)]
    holder.freeze()
    answers = [before, site.answer("/count", other_than=holder)]
    holder.signal(signal.SIGCONT, set(holder.pids()) - set(sleepers))
    with ThreadPoolExecutor() as pool:
        late = pool.submit(count_directly, site, holder)
        holder.set_link("master br0")
        refused = [late.result(), count_directly(site, holder)]
    assert all({"database", "file"} <= answer.keys() for answer in refused), refused
    answers.append(site.answer("/count"))
    holder.repair()
    wait_for(
        lambda: not is_alive(before["pid"]) and not holder.has(ADDRESS),
        LONG,
        "the old instance to end",
    )
    answers.append(site.answer("/count", host=holder.address))
    check_counts(holder, name, answers)


def test_a_daemon_that_freezes_in_a_commit_does_not_delay_the_failover(site, name):
    """The next instance does not wait for the old process, which cannot end before its daemon answers."""
    holder = site.followers()[0]
    _, before = start(site, name, holder)
    holder.signal(signal.SIGSTOP, [holder.daemon_pid()])
    assert not site.get("/count")
    answers = [before, site.answer("/count", other_than=holder)]
    holder.repair()
    wait_for(lambda: not is_alive(before["pid"]), LONG, "the old instance to end")
    answers.append(site.answer("/count"))
    check_counts(holder, name, answers)


def test_the_instance_and_the_address_end_with_a_killed_guard(site, name):
    """Neither the instance nor the floating address outlives the lease. Nothing is left on the machine that could
    remove the address."""
    holder = site.followers()[0]
    guard, before = start(site, name, holder, extra=["--child"])
    wait_for(lambda: holder.has(ADDRESS), LONG, "the address")
    daemon = holder.daemon_pid()
    holder.signal(signal.SIGSTOP, [daemon])
    guard.kill()
    holder.signal(signal.SIGKILL, [daemon])
    wait_for(
        lambda: not is_alive(before["pid"]) and not holder.has(ADDRESS),
        LONG,
        "the old instance to end",
    )
    check_counts(site.leader(), name, [before, site.answer("/count", other_than=holder)])


def test_a_frozen_guard_loses_its_instance(site, name):
    """The instance of a frozen guard is killed when its lease ends, and another machine takes over."""
    holder = site.followers()[0]
    guard, before = start(site, name, holder)
    holder.signal(signal.SIGSTOP, [guard.process.pid])
    wait_for(lambda: not is_alive(before["pid"]), LONG, "the old instance to end")
    check_counts(site.leader(), name, [before, site.answer("/count", other_than=holder)])


@pytest.mark.parametrize("has_file_lock", [True, False])
def test_an_orphan_loses_its_locks_and_the_next_guard_kills_it(site, name, has_file_lock):
    """An orphan of an earlier epoch does not keep the next instance out. Its node lives, and would renew its file lock
    and keep its write lock for ever. The holder of a lost file lock is killed by that node, so only an orphan without
    one is left for the guard."""
    holder = site.followers()[0]
    guard, before = start(
        site, name, holder, extra=["--child"] + ["--no-lock"] * (not has_file_lock)
    )
    site.answer("/hold")
    guard.kill(with_watchdog=True)
    after = site.answer("/count", other_than=holder)
    assert after["count"] == 2
    if has_file_lock:
        wait_for(lambda: not is_alive(before["pid"]), LONG, "the end of the orphan")
    else:
        assert is_alive(before["pid"])
    guard.start()
    assert not is_alive(before["pid"])
    wait_for(
        lambda: (
            not holder.ask_cli("app", "move", name, "--to", holder.name, check=False).returncode
        ),
        LONG,
    )
    back = site.answer("/count")
    assert (back["node"], back["count"]) == (holder.name, 3)
    check_counts(holder, name, [before, after, back])


def test_the_instance_survives_elections_and_daemon_restarts(site, name):
    third, (holder, leader) = site.leader(), site.followers()
    guard, before = start(
        site, name, holder, "--lease", f"{4 * TIMEOUT_FACTOR:.0f}s", standbys=[third]
    )
    site.lead(leader)
    client = site.call(lambda: socket.create_connection((ADDRESS, PORT), LONG * TIMEOUT_FACTOR))
    leader.power_off()
    answers = [site.answer("/count")]
    leader.repair()
    for pid, how in ((holder.daemon_pid, signal.SIGKILL), (lambda: holder.pid, signal.SIGUSR2)):
        site.wait_ready()
        daemon = holder.daemon_pid()
        holder.signal(how, [pid()])
        wait_for(
            lambda old=daemon: holder.daemon_pid() != old and holder.is_ready(),
            LONG,
            "the next daemon",
        )
        answers.append(site.answer("/count"))
    with client:
        client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 200"
    assert [(one["pid"], one["count"]) for one in answers] == [
        (before["pid"], n) for n in (2, 3, 4)
    ]
    assert guard.started_epochs() == [status_of(holder, name)["epoch"]]


def test_the_instance_restarts_on_a_new_mount(site, name):
    """The files that the instance had open have ended with the last mount."""
    holder = site.followers()[0]
    _, before = start(site, name, holder, *LONG_LEASE, standbys=[])
    holder.stop()
    holder.start()
    wait_for(lambda: not is_alive(before["pid"]), LONG, "the old instance to end")
    assert site.answer("/count")["count"] == 2


def test_the_application_moves_when_its_node_cannot_reach_the_leader(site, name):
    """The node cannot commit either, so the application moves. Each forwarder has another view meanwhile, and
    afterwards all of them reach the new instance."""
    third, (holder, leader) = site.leader(), site.followers()
    _, before = start(site, name, holder)
    site.lead(leader)
    tunnel = site.call(
        lambda: socket.create_connection((third.address, PORT), LONG * TIMEOUT_FACTOR)
    )
    tunnel.sendall(b"GET / HTTP/1.1\r\n\r\n")
    assert tunnel.recv(4096).startswith(b"HTTP/1.1 200")
    site.network.cut(between([holder.name], [leader.name]))
    answers = [before, site.answer("/count", other_than=holder)]
    wait_for(lambda: not is_alive(before["pid"]), LONG, "the old instance to end")
    site.network.heal()
    answers += [site.answer("/count", host=machine.address) for machine in site.nodes]
    check_counts(holder, name, answers)
    tunnel.close()


def test_a_forwarder_closes_its_connections_to_a_frozen_instance(site, name):
    """A forwarded connection is closed when the epoch that it belongs to ends."""
    holder, third = site.followers()
    start(site, name, holder, address=None)
    with site.call(
        lambda: socket.create_connection((third.address, PORT), LONG * TIMEOUT_FACTOR)
    ) as tunnel:
        tunnel.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert tunnel.recv(4096).startswith(b"HTTP/1.1 200")
        # The frozen machine's kernel still answers, so no TCP timer ends the connection.
        holder.signal(signal.SIGSTOP)
        assert tunnel.recv(4096) == b""
    assert site.answer(host=third.address, other_than=holder)


def test_clients_reach_the_instance_across_a_cut_between_two_followers(site, name):
    """A forwarder that is cut off from the active machine reaches the instance by a detour."""
    third, (holder, leader) = site.leader(), site.followers()
    _, before = start(site, name, holder, *LONG_LEASE, standbys=[third], address=None)
    site.lead(leader)
    site.network.cut(between([holder.name], [third.name]))
    assert site.get(host=third.address, timeout=LONG * TIMEOUT_FACTOR).get("pid") == before["pid"]


class SlowRelay(socketserver.ThreadingUnixStreamServer):
    """A proxy between a guard and its node that delays the first response with a grant."""

    daemon_threads = True

    def __init__(self, path, node):
        self.node, self.kept, self.released = node, threading.Event(), threading.Event()
        super().__init__(str(path), None)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, guard, _):
        with socket.socket(socket.AF_UNIX) as node, suppress(OSError):
            node.connect(str(self.node.socket))
            node.sendall(guard.recv(1 << 16))
            while answer := node.recv(1 << 16):
                if re.search(rb'\{"epoch":\d', answer):
                    self.kept.set()
                    self.released.wait(LONG * TIMEOUT_FACTOR)
                guard.sendall(answer)


def test_a_grant_whose_answer_comes_late_starts_nothing(site, name, tmp_path):
    """The lease counts from the report, and not from its answer."""
    first, second = site.followers()
    with SlowRelay(tmp_path / "relay", first) as relay:
        late = site.guard(first, name)
        late.target = ["--api", f"unix:{tmp_path}/relay"]
        late.start()
        assert relay.kept.wait(LONG * TIMEOUT_FACTOR)
        site.guard(second, name).start()
        epoch = site.answer()["epoch"]
        relay.released.set()
        wait_for(
            lambda: first.name in status_of(second, name)["guards"],
            LONG,
            "the late guard's next report",
        )
        assert "starting the application" not in late.log().partition("was not renewed")[0]
        assert all(started > epoch for started in late.started_epochs())
        late.stop()
        relay.shutdown()


def test_handles_of_an_earlier_epoch_stay_fenced_when_the_application_returns(site, name):
    """The application moves from A to B and back, while a program on A has an unpublished draft and an open database.
    Those handles never write again."""
    holder, other = site.followers()
    start(site, name, holder, standbys=[other])
    with Program(holder.mount / name) as program, holder.client(f"{name}/counts.db", 0.2) as client:
        program(
            "write('notes', 'first'); draft = open('notes', 'r+b', 0); idle = open('idle', 'wb', 0); os.fsync(idle)"
        )
        client.run("SELECT count(*) FROM counts")
        site.network.cut(
            between([holder.name], [one.name for one in site.nodes if one is not holder])
        )
        program("draft.write(b'stale')")
        answers = [site.answer("/count", other_than=holder)]
        site.network.heal()
        wait_for(
            lambda: (
                not other.ask_cli("app", "move", name, "--to", holder.name, check=False).returncode
            ),
            LONG,
        )
        # The next daemon knows the fences, too.
        daemon = holder.daemon_pid()
        holder.signal(signal.SIGUSR2, [holder.pid])
        wait_for(
            lambda: holder.daemon_pid() != daemon and holder.is_ready(), LONG, "the next daemon"
        )
        answers.append(site.answer("/count"))
        assert program.errno("draft.write(b'x')") and program.errno("idle.write(b'x')")
        with pytest.raises(SqlError):
            client.run("DELETE FROM counts")
        kept = f"import glob; list(map(read, glob.glob('../lost+found/{name}/*-notes')))"
        assert wait_for(lambda: program(kept), LONG, "the draft in lost+found") == ["stale"]
        assert program("read('notes')") == "first"
    check_counts(holder, name, answers)


# What a program opens before the application moves away, and how it tries to write after the return.
UNUSED_HANDLES = {
    "a connection that has not opened the wal-index": (
        "connection = sqlite3.connect('counts.db', 0.2, isolation_level=None)",
        "connection.execute('DELETE FROM counts')",
    ),
    "a connection to a file that is not yet a database": (
        "connection = sqlite3.connect('empty.db', 0.2, isolation_level=None)",
        "connection.execute('CREATE TABLE stale(a)')",
    ),
    "a plain handle of a database": (
        "plain = open('closed.db', 'r+b', 0)",
        "plain.write(b'stale'); os.fsync(plain)",
    ),
}


def test_a_handle_stays_fenced_when_it_is_first_used_after_the_return(site, name):
    """A handle of an earlier epoch never writes again. The first use opens another file, or turns a file into a
    database or back."""
    holder, other = site.followers()
    start(site, name, holder, *LONG_LEASE, standbys=[other])
    directory = holder.mount / name
    shell(directory / "closed.db", "CREATE TABLE t(a); INSERT INTO t VALUES (1)")
    with ExitStack() as stack:
        programs = {case: stack.enter_context(Program(directory)) for case in UNUSED_HANDLES}
        for case, (opening, _) in UNUSED_HANDLES.items():
            programs[case](opening)
        answers = []
        for node in (other, holder):
            other.ask_cli("app", "move", name, "--to", node.name)
            answers.append(site.answer("/count"))
        attempt = (
            "wrote = False\nwith contextlib.suppress(OSError, sqlite3.Error): {}; wrote = True"
        )
        for case, (_, writing) in UNUSED_HANDLES.items():
            programs[case]("import contextlib\n" + attempt.format(writing))
        assert [case for case, program in programs.items() if program("wrote")] == []
        # The handles that stay open do not hinder the present epoch.
        shell(directory / "empty.db", "CREATE TABLE fresh(a)")
        assert shell(directory / "empty.db", ".tables").stdout.split() == ["fresh"]
        shell(directory / "closed.db", "INSERT INTO t VALUES (2)")
        assert shell(directory / "closed.db", "SELECT sum(a) FROM t").stdout.split() == ["3"]
    check_counts(holder, name, answers)


@pytest.mark.parametrize("keeps_running", [False, True])
def test_without_a_quorum_the_instance_is_killed_or_only_reads(site, name, keeps_running):
    holder, observer = site.followers()
    options = ["--keep-running"] * keeps_running
    _, before = start(site, name, holder, *options, standbys=[])
    wait_for(lambda: holder.has(ADDRESS), LONG, "the address")
    site.network.cut(between([holder.name], [one.name for one in site.nodes if one is not holder]))
    wait_for_state(observer, name, "waiting")
    wait_for(lambda: not holder.has(ADDRESS), LONG, "the end of the address")
    if keeps_running:
        assert site.answer(host=holder.address)["pid"] == before["pid"]
    else:
        wait_for(lambda: not is_alive(before["pid"]), LONG, "the old instance to end")
    site.network.heal()
    wait_for(lambda: not is_alive(before["pid"]), LONG, "the old instance to end")
    assert site.answer("/count")["count"] == 2


@pytest.mark.parametrize(("address", "peer"), [(ADDRESS, "10.77.0.4"), ("fd77::50", "fd77::4")])
def test_the_address_follows_a_move_and_is_never_a_source(site, name, address, peer):
    """The floating address is announced after a move, and is never the source of a new connection. The client has the
    old machine in its ARP cache, and only an announcement changes that in time."""
    first, second = site.followers()
    start(site, name, first, *LONG_LEASE, standbys=[second], address=address)
    assert site.answer(host=address)["node"] == first.name
    assert address not in run("ip", "-n", first.name, "route", "get", peer).stdout
    run("ip", "-n", first.name, "address", "flush", "dev", "eth0", "dynamic")
    wait_for(lambda: first.has(address), LONG, "the address to come back")
    with site.call(
        lambda: socket.create_connection((address, PORT), LONG * TIMEOUT_FACTOR)
    ) as waiting:
        waiting.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert waiting.recv(4096).startswith(b"HTTP/1.1 200")
        first.ask_cli("app", "move", name, "--to", second.name)
        assert not first.has(address)
        # Like a WebSocket, this client sends nothing, so only the old machine can tell it the end.
        assert waiting.recv(4096) == b""
    hardware = run("ip", "-n", second.name, "-brief", "link", "show", "eth0").stdout.split()[2]
    cached = ["ip", "-n", "client", "neighbour", "show", address]
    wait_for(lambda: hardware in run(*cached).stdout, LONG, "the announcement")
    assert site.answer(host=address)["node"] == second.name


@pytest.mark.parametrize("address", ["10.77.0.1/24", "10.77.0.4/24", "fd77::4"])
def test_an_address_in_use_is_refused(site, name, address):
    assert "is in use" in site.guard(site.node("n1"), name, address=address).refusal()


@contextmanager
def stranger(address):
    """The client's machine has the address during the block."""
    options = ["dev", "eth0", *["nodad"] * (":" in address)]
    run("ip", "-n", "client", "address", "add", address, *options)
    try:
        yield
    finally:
        run("ip", "-n", "client", "address", "delete", address, "dev", "eth0", check=False)


def until_reported(node, text):
    wait_for(lambda: text in node.ask_cli("status", check=False).stdout, 2 * LONG, text)


@pytest.mark.parametrize("address", [ADDRESS, "fd77::50"])
def test_a_stranger_with_the_same_address_is_reported(site, name, address):
    holder = site.node("n1")
    start(site, name, holder, *LONG_LEASE, standbys=[], address=address)
    with stranger(address):
        until_reported(holder, f"has its address {address} too")


def test_an_address_that_a_stranger_has_got_meanwhile_is_not_taken(site, name):
    """A guard does not take an address that another machine uses, even if the application has run with it before."""
    holder = site.node("n1")
    guard, _ = start(site, name, holder, *LONG_LEASE, standbys=[])
    holder.ask_cli("app", "stop", name)
    with stranger(ADDRESS):
        until_reported(holder, f"the address {ADDRESS} is in use by the machine")
        holder.ask_cli("app", "start", name, check=False)
        until_reported(holder, "it will not take that by itself")
    assert not holder.has(ADDRESS) and len(guard.started_epochs()) == 1
    guard.stop()
    guard.start()
    assert site.answer()["node"] == holder.name


@pytest.fixture
def two_networks(site):
    with client_network(site):
        yield


@pytest.mark.parametrize("options", [[], ["--interface", "eth1"]])
def test_the_address_does_not_displace_the_machines_own(site, name, two_networks, options):
    """The floating address never becomes the primary address of its network. A network manager takes the machine's own
    address away for a moment."""
    holder = site.node("n1")
    guard, before = start(
        site, name, holder, *LONG_LEASE, *options, standbys=[], address=f"{FRONT}/24"
    )
    site.answer(host=FRONT)
    ip(holder, "address flush dev eth1")
    if options:
        site.answer(host=FRONT)
    else:
        wait_for(lambda: "eth1 has no address" in guard.log(), LONG, "the guard to notice")
    add_own_address(site, "n1")
    assert site.answer(host=FRONT)["pid"] == before["pid"]
    assert "src 10.78.0.1 " in ip(holder, "route get 10.78.0.4")
    guard.stop()
    assert ip(holder, "-4 -brief address show eth1").split()[2:] == ["10.78.0.1/24"]
    (route,) = ip(holder, "route show dev eth1").splitlines()
    assert route.startswith("10.78.0.0/24 ")


def test_the_address_returns_to_an_interface_that_is_made_anew(site, name, two_networks):
    holder = site.followers()[0]
    _, before = start(site, name, holder, *LONG_LEASE, standbys=[], address=FRONT)
    ip(holder, "link delete eth1")
    plug_in(site, holder.name)
    assert site.answer(host=FRONT)["pid"] == before["pid"]


def test_a_machine_without_a_carrier_gives_way_and_is_no_standby(site, name, two_networks):
    first, _, third = site.nodes
    start(site, name, first, *LONG_LEASE, address=FRONT)
    ip("hub", "link set front-n2 down")
    wait_for_state(third, name, "running", standbys=["n3"])
    ip("hub", "link set front-n1 down")
    status = wait_for_state(third, name, "running", node="n3", standbys=[])
    assert status["failure"] == "on n1, the interface eth1 has no carrier"
    assert site.answer(host=FRONT)["node"] == "n3"
    ip("hub", "link set front-n1 up")
    wait_for_state(third, name, "running", standbys=["n1"])


def test_a_node_that_keeps_ending_is_restarted_ever_more_slowly(tmp_path):
    machine, log = Machine(tmp_path, "broken", PROGRAM).init(), tmp_path / "restarts"
    broken = ["env", "LITEFS_PY_DEV_NODE_PROGRAM=false", PROGRAM]
    process = spawn(*broken, "node", "--restart", "--config", machine.config, log=log)
    try:
        wait_for(lambda: "starting it again in 800ms" in log.read_text(), LONG, "a longer pause")
    finally:
        process.terminate()
        end_process(process)


def test_a_second_supervisor_of_a_node_waits_for_the_first(tmp_path):
    machine = Machine(tmp_path, "twice", PROGRAM).init()
    command = ["env", "LITEFS_PY_DEV_NODE_PROGRAM=false", PROGRAM, "node", "--restart"]
    processes = []

    def start(log, words):
        processes.append(spawn(*command, "--config", machine.config, log=log))
        wait_for(lambda: words in log.read_text(), LONG, words)

    try:
        start(tmp_path / "first", "starting it again")
        start(second := tmp_path / "second", "waiting for the other node")
        assert "starting it again" not in second.read_text()
        processes[0].terminate()
        wait_for(lambda: "starting it again" in second.read_text(), LONG, "its turn")
    finally:
        for process in processes:
            process.terminate()
            end_process(process)


def test_a_forwarded_client_keeps_its_address(site, name):
    """The instance sees a forwarded client's own address, and localhost only for a local client. A client of another
    family than the instance's port gets an address that stands for none."""
    holder = site.nodes[0]
    site.run_application(name, holder)
    for number, machine in enumerate(site.nodes, 1):
        assert site.answer(host=machine.address)["client"] == site.network.address("client")
        assert site.answer(host=f"fd77::{number}")["client"] == "192.0.0.8"
        assert site.call(lambda: get("127.0.0.1", PORT), on=machine)["client"] == "127.0.0.1"
    while site.guards:
        site.guards.pop().stop()
    assert str(TO) not in run("ip", "-n", holder.name, "rule").stdout


@pytest.mark.parametrize("entry", [0, 1], ids=["by the guard", "by the node"])
def test_a_firewall_that_drops_a_clients_address_is_found_once_and_reported(site, name, entry):
    """Tailscale drops its own addresses on all other interfaces."""
    holder, client = site.nodes[0], site.network.address("client")
    site.run_application(name, holder)
    nft = [*holder.inside, "nft"]
    chain = f"chain input {{ type filter hook input priority 0; iif lo ip saddr {client} drop; }}"

    def seconds_of_request():
        began = time.monotonic()
        assert site.answer(host=site.nodes[entry].address)["client"] == holder.address
        return time.monotonic() - began

    def is_reported():
        return "a firewall such as Tailscale's" in json.dumps(holder.ask("/cluster")[1])

    run(*nft, f"table ip tunnel {{ {chain}; }}")
    try:
        wait_for(lambda: seconds_of_request() < 0.5, LONG, "a request that waits for no timeout")
        wait_for(is_reported, LONG, "the note")
    finally:
        run(*nft, "delete table ip tunnel")
    wait_for(lambda: site.answer(host=site.nodes[entry].address)["client"] == client, LONG)
    wait_for(lambda: not is_reported(), LONG, "the end of the note")


def test_without_the_rights_for_that_a_client_does_not_look_like_localhost(site, name):
    holder, other, _ = site.nodes
    for machine in (holder, other):
        weak = [*machine.inside, "setpriv", "--bounding-set=-net_admin,-net_raw,-sys_admin"]
        site.guard(machine, name, address=None, inside=weak).start()
        assert site.answer(host=machine.address)["client"] == holder.address
