"""How long a client waits when an application of `litefs-py run` fails over, moves or crashes, with keepalived beside it.

The machines are network namespaces, so this file runs itself in namespaces of its own, and prints the figures as JSON.
`applications.py soak PROGRAM DIRECTORY MINUTES` instead counts false failovers while all cores are busy.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from subprocess import Popen
from threading import Thread

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common import Bench, Skipped
from table import Reach

from harness import LONG, end_process, isolation, run, spawn, wait_for
from harness.guards import COUNTER, Guard, get, status_of, wait_for_state
from harness.machine import Machine
from harness.processes import children
from harness.site import ADDRESS, NAMES, PORT, TO, Site
from harness.slow_links import distance

NAME = "web"
FAULTS: dict[str, Callable[[Machine], None]] = {
    "killed": Machine.power_off,
    "frozen": Machine.freeze,
    "cut off": Machine.unplug,
}
# After a fault, the client gives up a connection after this long and opens the next, so TCP's own retries do not count.
RETRY_SECONDS = 0.05
WITNESS_ROUND_TRIP_MS = 200
# Its defaults: an advertisement every second.
KEEPALIVED = """vrrp_instance web {{
    interface eth0
    virtual_router_id 50
    nopreempt
    virtual_ipaddress {{
        {address}/24
    }}
}}
"""
Figures = dict[str, list[float]]


def run_isolated(bench: Bench, what: str) -> Figures:
    if why := isolation.why_not(bench.options.program):
        raise Skipped(why)
    bench.remove_cluster()
    arguments = [what, bench.options.program, bench.directory, min(bench.options.rounds, 10)]
    return json.loads(run(sys.executable, __file__, *arguments, deadline=1800).stdout)


def applications(bench: Bench) -> None:
    found = run_isolated(bench, "measure")
    for fault in FAULTS:
        what = f"wait for an application whose machine is {fault}"
        peer = found.get(f"keepalived, {fault}")
        bench.note(what, "s", found[fault], peer, Reach(worst=6), "keepalived")
    for key, what, unit, reach in (
        ("start", "start of that application without a guard", "s", None),
        ("move", "wait in a planned move, beyond that start", "s", Reach(most=0.5)),
        ("move, address", "the same at the floating address", "s", Reach(most=0.5)),
        ("refused", "connections refused in these moves", "in all", Reach(most=0)),
        ("crash", "wait after a crash of the application", "s", Reach(most=0.5)),
        ("local", "added to a request by the forwarder, on the same machine", "ms", Reach(most=1)),
        ("remote", "the same from another machine", "ms", Reach(most=1)),
        ("local, new", "added to a new connection, on the same machine", "ms", Reach(most=1)),
        ("remote, new", "the same from another machine", "ms", Reach(most=1)),
        ("private", "private memory of a guard with its watchdog", "MB", Reach(most=10)),
        ("resident", "resident memory of a guard, with the program that it shares", "MB", None),
    ):
        bench.note(what, unit, found[key], reach=reach)


def start_guards(site: Site) -> list[Guard]:
    guards = [site.guard(machine, NAME).start() for machine in site.nodes]
    others = len(guards) - 1
    wait_for(lambda: len(status_of(site.leader(), NAME)["standbys"]) == others, LONG, "standbys")
    site.answer("/count")
    return guards


def holder_of(site: Site) -> Machine:
    return site.node(site.answer()["node"])


def wait_after(site: Site, fault: Callable[[Machine], None], path: str) -> float:
    """The time from the fault until another machine has answered at the floating address."""
    holder = holder_of(site)
    # The fault comes at any moment between two renewals.
    time.sleep(random.random())
    began = time.monotonic()
    fault(holder)
    wait_for(lambda: site.get(timeout=RETRY_SECONDS).get("node", holder.name) != holder.name, LONG)
    assert site.get(path, timeout=LONG)
    return time.monotonic() - began


def failovers(site: Site, rounds: int) -> Figures:
    """In every other round, the application's machine is the leader too."""
    found: Figures = {name: [] for name in FAULTS}
    for number in range(rounds):
        for name, fault in FAULTS.items():
            start_guards(site)
            holder = holder_of(site)
            leader = (
                holder if number % 2 == 0 else next(one for one in site.nodes if one is not holder)
            )
            if site.leader() is not leader:
                leader.ask_cli("switchover", "--to", leader.name)
            found[name].append(wait_after(site, fault, "/count"))
            site.heal()
    return found


def failovers_with_witness(site: Site, rounds: int) -> Figures:
    with distance(site.network, NAMES[-1], WITNESS_ROUND_TRIP_MS):
        return failovers(site, rounds)


def keepalived(site: Site, rounds: int) -> Figures:
    """It moves only the address, so the application already runs on each machine, with a directory of its own."""
    program = shutil.which("keepalived", path=f"{os.environ['PATH']}:/usr/sbin")
    found: Figures = {f"keepalived, {name}": [] for name in FAULTS}
    for _ in range(rounds if program else 0):
        for name, fault in FAULTS.items():
            started = []
            for machine in site.nodes:
                directory = Path(tempfile.mkdtemp(dir=machine.directory))
                (directory / "conf").write_text(KEEPALIVED.format(address=ADDRESS))
                files = [
                    f"--use-file={directory}/conf",
                    f"--pid={directory}/pid",
                    f"--vrrp_pid={directory}/vrrp",
                ]
                started.append(
                    spawn(
                        *machine.inside,
                        program,
                        "--dont-fork",
                        "--vrrp",
                        *files,
                        log=directory / "log",
                    )
                )
                started.append(start_alone(machine, directory, PORT, "--everywhere"))
            found[f"keepalived, {name}"].append(wait_after(site, fault, "/"))
            site.heal()
            for process in started:
                end_process(process)
            for machine in site.nodes:
                run("ip", "-n", machine.name, "address", "flush", "to", ADDRESS)
    return found


def start_alone(machine: Machine, directory: Path, port: int, *options: str) -> Popen[bytes]:
    names = {"DATA": str(directory), "NODE": machine.name, "EPOCH": "0"}
    environment = os.environ | {f"LITEFS_PY_APP_{name}": value for name, value in names.items()}
    return spawn(
        *machine.inside,
        *COUNTER,
        port,
        *options,
        log=machine.directory / "alone.log",
        env=environment,
    )


def own_start(site: Site) -> float:
    machine = site.followers()[0]
    run("mkdir", "-p", machine.mount / "alone")

    def listens() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", TO + 1))

    began, process = time.monotonic(), start_alone(machine, machine.mount / "alone", TO + 1)
    site.call(lambda: wait_for(listens, LONG), on=machine)
    took = time.monotonic() - began
    process.kill()
    end_process(process)
    return took


def longest_wait(site: Site, host: str, action: Callable[[], object]) -> tuple[float, int]:
    """The longest time between two answers while the instance is replaced, and how many connections were refused."""
    before = site.answer()["pid"]

    def ask() -> tuple[float, int]:
        times, refused, acted = [time.monotonic()], 0, Thread(target=action)
        acted.start()
        while True:
            try:
                pid = get(host, PORT)["pid"]
            except OSError as error:
                refused += isinstance(error, ConnectionRefusedError)
                continue
            times.append(time.monotonic())
            if pid != before:
                acted.join()
                return max(b - a for a, b in itertools.pairwise(times)), refused
            time.sleep(0.005)

    return site.call(ask)


def moves_and_crashes(site: Site, rounds: int) -> Figures:
    found: Figures = {"move": [], "move, address": [], "refused": [0], "crash": []}
    found["start"] = [own_start(site) for _ in range(rounds)]
    first = site.nodes[0]
    for _ in range(rounds):
        for key, host in (("move", first.address), ("move, address", ADDRESS)):
            wait, refused = longest_wait(site, host, lambda: first.ask_cli("app", "move", NAME))
            found[key].append(wait - median(found["start"]))
            found["refused"][0] += refused
        crash = partial(os.kill, site.answer()["pid"], signal.SIGKILL)
        found["crash"].append(longest_wait(site, first.address, crash)[0])
    return found


def request_ms(host: str, port: int, is_new: bool) -> float:
    """The median time of a request, over one connection or over a new one each."""
    connection, times = HTTPConnection(host, port, timeout=LONG), []
    for _ in range(50 if is_new else 300):
        # People do not open connections without a pause, and the node replaces its spare connection in it.
        time.sleep(0.05 * is_new)
        began = time.perf_counter()
        connection.request("GET", "/")
        connection.getresponse().read()
        if is_new:
            connection.close()
        times.append((time.perf_counter() - began) * 1000)
    connection.close()
    return median(times)


def megabytes(pid: int, field: str) -> float:
    return (
        int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) * 1024 / 1e6
    )


def costs(site: Site, guards: list[Guard], rounds: int) -> Figures:
    holder = holder_of(site)
    other, found = next(one for one in site.nodes if one is not holder), defaultdict(list)
    for _, (suffix, is_new) in itertools.product(range(rounds), (("", False), (", new", True))):
        direct = site.call(partial(request_ms, "127.0.0.1", TO, is_new), on=holder)
        for key, machine in (("local", holder), ("remote", other)):
            forwarded = site.call(partial(request_ms, "127.0.0.1", PORT, is_new), on=machine)
            found[key + suffix].append(forwarded - direct)
    guard = next(one for one in guards if one.node is holder).process.pid
    found["private"] = [sum(megabytes(pid, "RssAnon") for pid in (guard, *children(guard)))]
    found["resident"] = [megabytes(guard, "VmRSS")]
    return found


def measure(site: Site, rounds: int) -> Figures:
    guards = start_guards(site)
    found = costs(site, guards, rounds) | moves_and_crashes(site, rounds)
    site.heal()
    return found | failovers(site, rounds) | keepalived(site, rounds)


def soak(site: Site, minutes: int) -> dict[str, int]:
    """A client writes ten times a second, beside a busy loop for each core."""
    start_guards(site)
    before, end = wait_for_state(site.leader(), NAME, "running"), time.monotonic() + minutes * 60
    for _ in range(os.cpu_count() or 1):
        spawn("sh", "-c", "while :; do :; done", log=site.directory / "busy.log")
    processes, failed, requests = set(), 0, 0
    while time.monotonic() < end:
        answer = site.get("/count", timeout=LONG)
        processes.add(answer.get("pid"))
        failed, requests = failed + ("count" not in answer), requests + 1
        time.sleep(0.1)
    failovers = status_of(site.leader(), NAME)["grants"] - before["grants"]
    return {
        "failovers": failovers,
        "instances": len(processes - {None}),
        "requests": requests,
        "failed": failed,
    }


def main() -> None:
    what, program, parent, count = sys.argv[1:]
    isolation.enter()
    random.seed(1)
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        site = Site(Path(directory).resolve(), Path(program).resolve(), witness=what == "witness")
        action = {"measure": measure, "soak": soak, "witness": failovers_with_witness}[what]
        try:
            print(json.dumps(action(site.start(), int(count))))
        finally:
            site.clear()


if __name__ == "__main__":
    main()
