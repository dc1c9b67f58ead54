"""What users call, with many applications and with many databases: cases of the part `growth`."""

import json
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from common import ROOT, Bench
from growth_case import STEP_SECONDS, Case, Cost, metered

from harness import DevCluster, run, wait_for
from harness.backups import Target, configure

PYTHON = ROOT / "python" / ".venv" / "bin" / "python"
INTERFACE_WORK = Path(__file__).with_name("interface_work.py")
RUNS = 3
IDLE_SECONDS = 5
ADDED_AT_ONCE = 10
DATABASE = "tenants/0.db"

COMMANDS = (
    "status", "doctor", "databases", "app list", "member list", "member can-stop n3", "history", "barrier",
    "backup status", "backup now",
)  # fmt: skip
ROUTES = (
    "/readiness", "/safe", "/cluster", "/nodes", "/databases", "/applications", "/metrics", "/incidents",
)  # fmt: skip

COMMIT_TO_EACH = """
import sqlite3, sys
for number in range(int(sys.argv[2])):
    db = sqlite3.connect(f"{sys.argv[1]}/{number}.db", timeout=60, isolation_level=None)
    db.execute("CREATE TABLE IF NOT EXISTS t(a)")
    db.execute("INSERT INTO t VALUES (1)")
    db.close()
"""


class Interfaces:
    """A new cluster with a backup, and the ways in which users call its leader."""

    def __init__(self, bench: Bench) -> None:
        self.cluster: DevCluster = bench.fresh_cluster()
        self.leader = self.cluster.leader()
        target = Target.in_directory(self.cluster.directory / "backup")
        configure(self.cluster.nodes, targets=[target.settings], drill_interval="0s")
        run("mkdir", self.leader.mount / "tenants")

    def command(self, line: str, *last: object, check: bool = True) -> None:
        words = [*line.split(), "--dir", self.cluster.directory, "--node", self.leader.name, *last]
        self.cluster.command(*words, check=check, deadline=STEP_SECONDS)

    def commit_to_each(self, count: int) -> None:
        tenants = self.leader.mount / "tenants"
        run(sys.executable, "-c", COMMIT_TO_EACH, tenants, count, deadline=STEP_SECONDS)

    def work(self, what: str, work: Callable[[], object]) -> Iterator[Cost]:
        with metered(self.cluster.nodes) as used:
            work()
        yield Cost(what, "s", used.seconds)
        yield Cost(f"{what}: processor time of all nodes", "s", used.cpu_seconds)

    def once(self, line: str, *last: object) -> Iterator[Cost]:
        return self.work(f"`{line}`", lambda: self.command(line, *last))

    def questions(self) -> Iterator[Cost]:
        with metered(self.cluster.nodes) as used:
            time.sleep(IDLE_SECONDS)
        yield Cost("processor use of all nodes, idle", "%", 100 * used.cpu_seconds / used.seconds)
        for line in COMMANDS:
            # The exit code of some is a verdict on the cluster.
            yield repeated(f"`{line}`", lambda: self.command(line, check=False))
        for path in ROUTES:
            yield repeated(f"GET {path}", lambda: self.leader.by_socket(path))
        if PYTHON.exists():
            arguments = (self.leader.api, self.leader.mount, DATABASE)
            done = run(PYTHON, INTERFACE_WORK, *arguments, deadline=STEP_SECONDS)
            for what, seconds in json.loads(done.stdout).items():
                yield Cost(what, "ms", 1000 * seconds)


def repeated(what: str, work: Callable[[], object]) -> Cost:
    times = []
    for _ in range(RUNS):
        began = time.monotonic()
        work()
        times.append(time.monotonic() - began)
    return Cost(what, "ms", 1000 * median(times))


def many_databases(bench: Bench, count: int) -> Iterator[Cost]:
    user = Interfaces(bench)
    yield from user.work("creating them", lambda: user.commit_to_each(count))
    user.command("backup now")
    yield from user.questions()
    yield from user.work("a commit to each", lambda: user.commit_to_each(count))
    user.command("backup now")
    yield from user.work("`ls -l`", lambda: run("ls", "-l", user.leader.mount / "tenants"))
    yield from user.once("check")
    yield from user.once("backup list")
    yield from user.once("backup list tenants")
    yield from user.once("backup drill")
    yield from user.once(f"export {DATABASE}", user.cluster.directory / "exported.db")
    yield from user.once(f"restore {DATABASE}", user.cluster.directory / "restored.db")
    yield from user.once("restore tenants", user.cluster.directory / "restored")
    yield from user.once("restore tenants --in-place")


def many_applications(bench: Bench, count: int) -> Iterator[Cost]:
    user = Interfaces(bench)
    user.commit_to_each(1)

    def add(name: str) -> None:
        user.command(f"app add {name} --yes --lease 60s", "--", "sleep", "inf")

    def do_all_run() -> bool:
        return all(one["state"] == "running" for one in user.leader.by_socket("/applications")[1])

    # Each command waits for a second until its application counts as ready.
    with ThreadPoolExecutor(ADDED_AT_ONCE) as pool:
        list(pool.map(add, (f"app-{number}" for number in range(count - 1))))
    wait_for(do_all_run, STEP_SECONDS, "all applications")
    yield from user.work("`app add` of the last one", lambda: add("last"))
    yield from user.questions()
    for line in ("app logs last", "app history last", "app restart last", "app move last"):
        yield from user.once(line)
    yield from user.once(f"app drain {user.leader.name}")
    yield from user.once("app remove last --yes")


CASES = [
    Case(many_databases, "databases", size=100, quick_size=10),
    Case(many_applications, "applications", size=10, quick_size=2),
]
