"""What users feel: real applications under `litefs-py run`, beside the same in a plain directory."""

import itertools
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from common import Bench
from guarded_site import MODES, SLOW_SYNC_SECONDS, GuardedSite, in_site
from real_programs import Action, Client, Gitea, PocketBase, Program, Wagtail

from harness import LONG, end_process, run, spawn, wait_for
from harness.site import PORT, TO

PLAIN_PORT = 3002
# People do not click without a pause, and the kernel's short caches run out in it.
PAUSE_SECONDS = 0.1
REQUESTS_PER_RUN = 3
# An action takes this much longer for each sync that it waits for, when the syncs take this much longer.
EXTRA_SYNC_SECONDS = 0.02


def real(bench: Bench) -> None:
    programs = []
    for kind in (Gitea, PocketBase, Wagtail):
        directory = bench.directory.resolve() / kind.name
        (directory / "data").mkdir(parents=True)
        programs.append((kind(directory), directory / "data"))
    for is_simulated in (False, True):
        in_site(bench, partial(measure, bench, programs), is_simulated)


def measure(bench: Bench, programs: list[tuple[Program, Path]], site: GuardedSite) -> None:
    for (program, template), (mode, flags) in itertools.product(programs, MODES.items()):
        site.set_sync_seconds(0)
        with side_by_side(site, program, template, flags) as (ours, plain):
            for name in ours:
                what, actions = f"{program.name}, {name}{mode}", (ours[name], plain[name])
                if site.disks:
                    on_slow_disks(bench, site, what, actions)
                else:
                    bench.note(what, "ms", *in_turns(actions, bench.options.runs))
                    count(bench, site, what, ours[name])


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


@contextmanager
def side_by_side(
    site: GuardedSite, program: Program, template: Path, flags: list[str]
) -> Iterator[list[dict[str, Action]]]:
    """Yields the actions of the guarded instance, and those of the plain one."""
    name = program.name.lower() + "-behind" * bool(flags)
    guarded, plain = site.holder.mount / name, site.plain / name
    for data in (guarded, plain):
        run("cp", "-a", template, data)
    alone = spawn(*program.command(plain, PLAIN_PORT), log=site.directory / f"{name}.log")
    flags = [*flags, "--local", str(template.parent)]
    with site.guarded(name, program.command(guarded, TO), (PORT, TO), flags):
        wait_for(partial(listens, PLAIN_PORT), 4 * LONG, f"{name} in the plain directory")
        clients = [Client(port, site.directory / f"{name}-{port}") for port in (PORT, PLAIN_PORT)]
        yield [program.actions(client) for client in clients]
        for client in clients:
            client.connection.close()
    alone.terminate()
    end_process(alone)


def milliseconds(action: Action) -> float:
    timed = action()
    time.sleep(PAUSE_SECONDS)
    began = time.perf_counter()
    timed()
    return 1000 * (time.perf_counter() - began)


def in_turns(actions: tuple[Action, ...], runs: int) -> list[list[float]]:
    """The times of each action. The first round only fills the application's caches."""
    rounds = [list(map(milliseconds, actions)) for _ in range(1 + runs * REQUESTS_PER_RUN)]
    return [list(times) for times in zip(*rounds[1:], strict=True)]


def count(bench: Bench, site: GuardedSite, what: str, action: Action) -> None:
    """The counts include what the application does in the background, in the pause after the action."""
    before, times = site.commits(), bench.options.runs
    with site.fuse_requests() as requests:
        for _ in range(times):
            action()()
            time.sleep(PAUSE_SECONDS)
    bench.note(f"{what}: commits", "", [(site.commits() - before) / times])
    if requests:
        bench.note(f"{what}: FUSE requests", "", [requests.total() / times])
        kinds = (f"{kind} {number / times:.0f}" for kind, number in requests.most_common(10))
        print("   ", ", ".join(kinds), file=sys.stderr)


def on_slow_disks(bench: Bench, site: GuardedSite, what: str, actions: tuple[Action, ...]) -> None:
    site.set_sync_seconds(SLOW_SYNC_SECONDS)
    slow = in_turns(actions, bench.options.runs)
    bench.note(f"{what}, with syncs of 5 ms", "ms", *slow)
    site.set_sync_seconds(SLOW_SYNC_SECONDS + EXTRA_SYNC_SECONDS)
    added = [median(b) - median(a) for a, b in zip(slow, in_turns(actions, 1), strict=True)]
    syncs = [[max(0, round(ms / 1000 / EXTRA_SYNC_SECONDS))] for ms in added]
    bench.note(f"{what}: syncs in a row", "", *syncs)
