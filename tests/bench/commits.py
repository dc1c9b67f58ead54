"""Small commits of one client and of 16, with FULL and NORMAL, on fast and slow disks, beside PostgreSQL and plain SQLite."""

import json
import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path

from common import Bench, Skipped
from distance import relayed
from guarded_site import SLOW_SYNC_SECONDS, GuardedSite, in_site
from peers import POSTGRES, Postgres, postgres_on
from real import listens
from real_programs import EMAIL, PASSWORD, Client, tool
from table import Reach

from harness import LONG, ROOT, end_process, run, spawn, wait_for
from harness.guards import running

WORK = Path(__file__).with_name("commit_work.py")
ROWS = ROOT / "tests/harness/rows.py"
ALL_BEHIND = "--write-behind=all"
CROWD = 16
ROUND_TRIP_SECONDS = 0.02

Case = Callable[[], float]


def commits(bench: Bench) -> None:
    if POSTGRES is None:
        raise Skipped("PostgreSQL is not installed")
    for is_simulated in (False, True):
        in_site(bench, partial(measure, bench), is_simulated)
    far_apart(bench)


def rate(bench: Bench, kind: str, place: object, *more: object, library: str = "") -> float:
    command = [sys.executable, WORK, kind, place, bench.options.seconds, *more]
    return float(run(*command, env={**os.environ, "LD_PRELOAD": library}, deadline=120).stdout)


def in_turns(bench: Bench, cases: dict[str, Case]) -> dict[str, list[float]]:
    rounds = [[case() for case in cases.values()] for _ in range(bench.options.runs)]
    return dict(zip(cases, map(list, zip(*rounds, strict=True)), strict=True))


def start_plain(running: ExitStack, site: GuardedSite, port: int, *command: object) -> None:
    process = spawn(*command, log=site.directory / f"{port}.log")
    running.callback(end_process, process)
    running.callback(process.terminate)
    wait_for(partial(listens, port), LONG, f"the port {port}")


def postgres_beside(bench: Bench, site: GuardedSite) -> AbstractContextManager[Postgres]:
    """PostgreSQL on the disks of the site's machines."""
    homes = [disk.directory for disk in site.disks[:3]] or [site.plain] * 3
    for directory in {parent for home in homes for parent in (home, *home.parents)}:
        if directory.is_relative_to(bench.directory.resolve()):
            directory.chmod(0o755)
    return postgres_on([home / f"postgres-{at}" for at, home in enumerate(homes)])


def measure(bench: Bench, site: GuardedSite) -> None:
    disks = "with syncs of 5 ms" if site.disks else "on the fast disk"
    with postgres_beside(bench, site) as postgres:
        of_postgres = partial(postgres.rate, bench.options.seconds)
        one_writer(bench, site, disks, of_postgres)
        behind_the_guard(bench, site, disks, of_postgres)
    if site.disks:
        pocketbase(bench, site)


def one_writer(
    bench: Bench, site: GuardedSite, disks: str, of_postgres: Callable[[int], float]
) -> None:
    writer, library = partial(rate, bench, "writer"), bench.library
    idle = ["sleep", "infinity"]
    with (
        site.guarded("default", idle) as first,
        site.guarded("all", idle, None, [ALL_BEHIND]) as second,
    ):
        default, behind, plain = (at / "a.db" for at in (first.data, second.data, site.plain))
        cases: dict[str, Case] = {"PostgreSQL": partial(of_postgres, 1)}
        for synchronous in ("FULL", "NORMAL"):
            cases[f"plain SQLite, {synchronous}"] = partial(writer, plain, synchronous)
        for name, place, synchronous in (
            ("the ceiling", default, "ceiling"),
            ("by default", default, "FULL"),
            ("=all, FULL", behind, "FULL"),
            ("=all, NORMAL", behind, "NORMAL"),
        ):
            cases[name] = partial(writer, place, synchronous)
            cases[f"{name}, native"] = partial(writer, place, synchronous, library=library)
        site.set_sync_seconds(SLOW_SYNC_SECONDS)
        rates = in_turns(bench, cases)
        site.set_sync_seconds(0)
        for name in () if site.disks else [name for name in cases if name.startswith(("by", "="))]:
            with site.fuse_requests() as requests:
                done = cases[name]() * bench.options.seconds
            if requests:
                bench.note(f"requests for a commit, {name}", "", [requests.total() / done])
                kinds = (f"{kind} {count / done:.2f}" for kind, count in requests.most_common(5))
                print("   ", ", ".join(kinds), file=sys.stderr)
    goals = {} if site.disks else {"by default, native": 1, "=all, NORMAL, native": 2}
    for name in list(rates)[1:]:
        reach = Reach(ratio=goals[name]) if name in goals else None
        what = f"one writer {disks}: {name}"
        bench.note(what, "/s", rates[name], rates["PostgreSQL"], reach, "PostgreSQL")
    if site.disks:
        beside_ceiling(bench, disks, rates)


def beside_ceiling(bench: Bench, where: str, rates: dict[str, list[float]]) -> None:
    what, reach = f"one writer {where}: =all, NORMAL", Reach(ratio=0.7)
    bench.note(what, "/s", rates["=all, NORMAL"], rates["the ceiling"], reach, "the ceiling")


def behind_the_guard(
    bench: Bench, site: GuardedSite, disks: str, of_postgres: Callable[[int], float]
) -> None:
    """One process with one connection to SQLite serves all clients."""
    ports: dict[str, int] = {}
    with ExitStack() as running:
        for number, (name, synchronous, flags, library) in enumerate((
            ("by default", "FULL", [], ""),
            ("=all, FULL", "FULL", [ALL_BEHIND], ""),
            ("=all, NORMAL", "NORMAL", [ALL_BEHIND], ""),
            ("=all, NORMAL, native", "NORMAL", [ALL_BEHIND], bench.library),
        )):  # fmt: skip
            listen, to = 4000 + number, 4100 + number
            command = ["env", f"LD_PRELOAD={library}", sys.executable, ROWS, to, synchronous]
            running.enter_context(site.guarded(f"rows-{number}", command, (listen, to), flags))
            ports[name] = listen
        for port, synchronous in enumerate(("FULL", "NORMAL"), 4200):
            (data := site.plain / synchronous).mkdir()
            command = ["env", f"LITEFS_PY_APP_DATA={data}", sys.executable, ROWS, port, synchronous]
            start_plain(running, site, port, *command)
            ports[f"plain SQLite, {synchronous}"] = port

        def clients(name: str, count: int, request: str) -> Case:
            return partial(rate, bench, "clients", ports[name], count, request, "done", "\n")

        site.set_sync_seconds(SLOW_SYNC_SECONDS)
        for count in (1, CROWD):
            cases = {name: clients(name, count, "row") for name in ports}
            rates = in_turns(bench, {**cases, "PostgreSQL": partial(of_postgres, count)})
            for name in ports:
                has_goal = site.disks and name.startswith("=all, NORMAL") and count == CROWD
                what, reach = (
                    f"{count} clients {disks}: {name}",
                    Reach(ratio=2) if has_goal else None,
                )
                bench.note(what, "/s", rates[name], rates["PostgreSQL"], reach, "PostgreSQL")
        site.set_sync_seconds(0)
        if not site.disks:
            reads = {name: clients(name, 1, "other") for name in ("=all, NORMAL", "by default")}
            gated, ungated = in_turns(bench, reads).values()
            what = "requests that change nothing, through the output gate"
            bench.note(what, "/s", gated, ungated, Reach(ratio=0.95), "without it")


def pocketbase(bench: Bench, site: GuardedSite) -> None:
    """The program as it is released, which uses synchronous=NORMAL."""
    program, template = tool("pocketbase/base"), site.plain / "pocketbase"
    run(program, "superuser", "upsert", EMAIL, PASSWORD, "--dir", template)
    cases: dict[str, Case] = {}

    def serve(data: Path, port: int) -> list[object]:
        return [
            program,
            "serve",
            "--automigrate=false",
            "--dir",
            data,
            "--http",
            f"127.0.0.1:{port}",
        ]

    def creating(port: int) -> Case:
        client = Client(port, site.directory / f"client-{port}")
        login = "/api/collections/_superusers/auth-with-password"
        client.headers["Authorization"] = client.post(login, identity=EMAIL, password=PASSWORD)[
            "token"
        ]
        fields = [{"name": "text", "type": "text"}]
        client.post("/api/collections", name="notes", fields=fields, createRule="")
        client.connection.close()
        body = json.dumps({"text": "x" * 100})
        request = (
            "POST /api/collections/notes/records HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}"
        )
        return partial(rate, bench, "clients", port, CROWD, request, "HTTP/1.1 200", "}\n")

    with ExitStack() as running:
        for number, (name, flags) in enumerate((("by default", []), ("=all", [ALL_BEHIND]))):
            data, ports = site.holder.mount / f"pocketbase-{number}", (4300 + number, 4310 + number)
            run("cp", "-a", template, data)
            running.enter_context(site.guarded(data.name, serve(data, ports[1]), ports, flags))
            cases[name] = creating(ports[0])
        start_plain(running, site, 4320, *serve(template, 4320))
        cases["in a plain directory"] = creating(4320)
        site.set_sync_seconds(SLOW_SYNC_SECONDS)
        rates = in_turns(bench, cases)
        site.set_sync_seconds(0)
    for name, reach in (("=all", Reach(ratio=8)), ("in a plain directory", None)):
        what = f"PocketBase, {CROWD} clients with syncs of 5 ms: {name}"
        bench.note(what, "/s", rates[name], rates["by default"], reach, "by default")


def far_apart(bench: Bench) -> None:
    with relayed(bench) as (cluster, relays):
        leader = cluster.leader()
        with running(leader, "default") as default, running(leader, "all", ALL_BEHIND) as behind:
            writer = partial(rate, bench, "writer")
            cases: dict[str, Case] = {
                "by default": partial(writer, default.data / "a.db", "FULL"),
                "the ceiling": partial(writer, default.data / "a.db", "ceiling"),
                "=all, NORMAL": partial(writer, behind.data / "a.db", "NORMAL"),
            }
            relays.delay_seconds = ROUND_TRIP_SECONDS / 2
            rates = in_turns(bench, cases)
            relays.delay_seconds = 0
    where = "with a round trip of 20 ms"
    bench.note(f"one writer {where}: by default", "/s", rates["by default"])
    beside_ceiling(bench, where, rates)
