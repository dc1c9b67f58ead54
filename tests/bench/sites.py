"""Writing requests to a Django site and to a FastAPI site, beside the same sites on PostgreSQL with a synchronous standby."""

import json
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from commits import ALL_BEHIND, CROWD, Case, in_turns, postgres_beside, rate, start_plain
from common import Bench, Skipped
from guarded_site import SLOW_SYNC_SECONDS, GuardedSite, in_site
from peers import POSTGRES
from table import Reach

from harness import ROOT, run

PYTHON = ROOT / "python/.venv/bin/python"
HERE = Path(__file__).parent
THREADS = 6
REQUEST = "POST /{} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"
ON_LEADER, SPREAD, OWN_BACKEND = "on the leader", "on three nodes", "with Django's own backend"
GATED = "behind the output gate"

Settings = dict[str, Any]


def sites(bench: Bench) -> None:
    if POSTGRES is None:
        raise Skipped("PostgreSQL is not installed")
    for is_simulated in (False, True):
        in_site(bench, partial(measure, bench), is_simulated)


def django_on(engine: str, name: object, **more: object) -> Settings:
    database = {"ENGINE": engine, "NAME": str(name), "CONN_MAX_AGE": None, **more}
    return {"DATABASES": {"default": database}}


def django_with_adapter(mount: Path, name: str = "django.db") -> Settings:
    return {
        **django_on("litefs_django.db.backends.litefs", name),
        "LITEFS": {"MOUNT": str(mount)},
        "MIDDLEWARE": ["litefs_django.middleware.LitefsMiddleware"],
    }


def places_of(framework: str, mounts: Sequence[Path], sockets: Path) -> dict[str, list[Settings]]:
    """The settings of three servers, by the name of the case. The first mount is the leader's."""
    if framework == "fastapi":
        ours = [{"litefs": {"mount": str(mount)}} for mount in mounts]
        url = f"postgresql+psycopg://postgres@/postgres?host={sockets}&port=1"
        return {"PostgreSQL": [{"url": url}] * 3, ON_LEADER: ours[:1] * 3, SPREAD: ours}
    ours = [django_with_adapter(mount) for mount in mounts]
    server = {"HOST": str(sockets), "PORT": 1, "USER": "postgres"}
    options = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode = wal"}
    own = django_on("django.db.backends.sqlite3", mounts[0] / "own.db", OPTIONS=options)
    return {
        "PostgreSQL": [django_on("django.db.backends.postgresql", "postgres", **server)] * 3,
        ON_LEADER: ours[:1] * 3,
        SPREAD: ours,
        OWN_BACKEND: [own] * 3,
    }


def server_of(framework: str, port: int) -> list[object]:
    """Each process has a port of its own, because one worker may accept all connections of a shared port."""
    site = f"site_{framework}:application"
    if framework == "fastapi":
        options = [f"--port={port}", f"--app-dir={HERE}", "--no-access-log"]
        return [PYTHON, "-m", "uvicorn", *options, site]
    options = [f"--bind=127.0.0.1:{port}", f"--pythonpath={HERE}", "--no-control-socket"]
    options += [f"--threads={THREADS}", "--graceful-timeout=1"]
    return [PYTHON, "-m", "gunicorn", *options, site]


def measure(bench: Bench, site: GuardedSite) -> None:
    disks = "with syncs of 5 ms" if site.disks else "on the fast disk"
    machines = sorted(site.site.nodes, key=lambda machine: machine is not site.holder)
    mounts, free_ports = [machine.mount for machine in machines], count(4000)
    program = f"LITEFS_PY={bench.options.program.resolve()}"

    def start_of(settings: Settings) -> list[object]:
        return ["env", program, f"SITE={json.dumps(settings)}"]

    def clients(ports: Sequence[int], page: str = "") -> Case:
        words = ",".join(map(str, ports)), CROWD, REQUEST.format(page), "HTTP/1.1 200", '"done"'
        return partial(rate, bench, "clients", *words)

    def serve(running: ExitStack, framework: str, places: list[Settings]) -> list[int]:
        ports = [next(free_ports) for _ in places]
        run(*start_of(places[0]), PYTHON, HERE / f"site_{framework}.py", deadline=120)
        for port, settings in zip(ports, places, strict=True):
            start_plain(running, site, port, *start_of(settings), *server_of(framework, port))
        return ports

    def serve_gated(running: ExitStack) -> list[int]:
        listen, to = next(free_ports), next(free_ports)
        start = start_of(django_with_adapter(mounts[0], "gated/django.db"))
        run(*start, PYTHON, HERE / "site_django.py", deadline=120)
        command = [*start, *server_of("django", to), "--workers=3", "--reuse-port"]
        running.enter_context(site.guarded("gated", command, (listen, to), [ALL_BEHIND]))
        return [listen]

    with postgres_beside(bench, site) as postgres:
        for framework, title in (("django", "Django"), ("fastapi", "FastAPI")):
            with ExitStack() as running:
                places = places_of(framework, mounts, postgres.sockets)
                ports = {name: serve(running, framework, it) for name, it in places.items()}
                cases = {name: clients(it) for name, it in ports.items()}
                if framework == "django":
                    cases[GATED] = clients(serve_gated(running))
                    cases |= {f"{name}, mix": clients(ports[name], "mix") for name in places}
                # The servers listen before all their processes have loaded the site.
                for warm_up in cases.values():
                    warm_up()
                site.set_sync_seconds(SLOW_SYNC_SECONDS)
                rates = in_turns(bench, cases)
                site.set_sync_seconds(0)
            note(bench, f"a {title} site with {CROWD} clients {disks}", bool(site.disks), rates)


def note(bench: Bench, what: str, is_slow: bool, rates: dict[str, list[float]]) -> None:
    for name, goal in ((ON_LEADER, 1), (SPREAD, 0.6 if is_slow else 0.8), (GATED, 1.2)):
        if name in rates:
            beside = rates["PostgreSQL"], Reach(ratio=goal), "PostgreSQL"
            bench.note(f"{what}, all writing, {name}", "/s", rates[name], *beside)
    if OWN_BACKEND not in rates:
        return
    beside = rates[OWN_BACKEND], Reach(ratio=1), OWN_BACKEND
    bench.note(f"{what}, all writing, with our adapter", "/s", rates[ON_LEADER], *beside)
    for name, other in (
        (ON_LEADER, "PostgreSQL"),
        (SPREAD, "PostgreSQL"),
        (ON_LEADER, OWN_BACKEND),
    ):
        beside = rates[f"{other}, mix"], Reach(ratio=1), other
        bench.note(f"{what}, 90% reading, {name}", "/s", rates[f"{name}, mix"], *beside)
