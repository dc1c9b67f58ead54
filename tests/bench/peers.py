"""Small writes beside the floor, and beside the peers that this machine has. Each has three nodes and one client on its
leader, and answers when a majority has synced the write. They take turns, and only one runs at a time."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from common import Bench, work
from floor import floor_rate
from table import Reach

from harness import end_process, run, spawn, wait_for
from harness.processes import free_port

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
# By the other system, and by whether the client has the native library.
GOALS = {
    ("the floor", "without"): Reach(ratio=0.65),
    ("PostgreSQL", "with"): Reach(ratio=1.1),
    ("etcd", "with"): Reach(ratio=1),
}


def peers(bench: Bench) -> None:
    seconds = bench.options.seconds
    known: dict[str, tuple[object, Callable[[Path, float], float]]] = {
        "etcd": (shutil.which("etcd") and shutil.which("etcdctl"), etcd),
        "PostgreSQL": (POSTGRES, postgres),
    }
    found = {name: measure for name, (is_there, measure) in known.items() if is_there}
    if missing := ", ".join(sorted(known.keys() - found.keys())):
        print(f"  not installed, and left out: {missing}", file=sys.stderr)
    found["the floor"] = lambda *_: floor_rate(bench)
    found["the floor with batches"] = lambda *_: floor_rate(bench, requests=3, batch=32)
    rates: dict[str, list[float]] = {name: [] for name in ["FULL", *found]}
    ours: dict[str, list[float]] = {"without": [], "with": []}
    for _ in range(bench.options.runs):
        plain, leader, _ = bench.databases()
        rates["FULL"].append(work("writes", plain, seconds, "FULL"))
        ours["without"].append(work("writes", leader, seconds, "FULL"))
        ours["with"].append(work("native", bench.library, "writes", leader, seconds, "FULL"))
        bench.remove_cluster()
        for name, measure in found.items():
            # Beside the bench's own directory, which only its user may enter.
            with tempfile.TemporaryDirectory(dir=bench.directory.parent) as directory:
                rates[name].append(measure(Path(directory), seconds))
    for name, theirs in rates.items():
        for how, rate in ours.items():
            reach = GOALS.get((name, how))
            bench.note(f"small durable writes, {how} the library", "/s", rate, theirs, reach, name)


def stop(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    end_process(process)


def etcd(directory: Path, seconds: float) -> float:
    """Puts, by its JSON gateway."""
    urls = [f"http://127.0.0.1:{free_port()}" for _ in range(6)]
    clients, members = urls[:3], urls[3:]
    everybody = ",".join(f"e{number}={url}" for number, url in enumerate(members))

    def leader() -> str | None:
        ask = ["etcdctl", f"--endpoints={','.join(clients)}", "-w", "json", "endpoint", "status"]
        for one in json.loads(run(*ask, check=False).stdout or "[]") or []:
            if one["Status"].get("leader") == one["Status"]["header"]["member_id"]:
                return one["Endpoint"]
        return None

    with ExitStack() as running:
        for number, (client, member) in enumerate(zip(clients, members, strict=True)):
            options = [f"--name=e{number}", f"--data-dir={directory}/{number}"]
            options += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
            options += [f"--listen-peer-urls={member}", f"--initial-advertise-peer-urls={member}"]
            options += [f"--initial-cluster={everybody}"]
            running.callback(stop, spawn("etcd", *options, log=directory / "log"))
        return work("puts", wait_for(leader, 30, "a leader of etcd"), seconds)


class Postgres(NamedTuple):
    # The directory of the server's socket, whose port is 1.
    sockets: Path
    # Measures the INSERTs a second, for so many seconds and clients.
    rate: Callable[[float, int], float]


@contextmanager
def postgres_on(directories: Sequence[Path]) -> Iterator[Postgres]:
    """A server and two standbys, of which each commit waits for one."""
    with ExitStack() as running:
        sockets = Path(running.enter_context(tempfile.TemporaryDirectory()))
        for directory in (sockets, *directories):
            directory.mkdir(exist_ok=True)
            directory.chmod(0o700)
            shutil.chown(directory, "postgres")

        def tool(name: str, *arguments: object) -> str:
            user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
            place = ["env", "-C", "/", f"PGHOST={sockets}", "PGPORT=1"]
            return run(*user, *place, f"{POSTGRES}/{name}", *arguments, deadline=120).stdout

        for port, directory in enumerate(directories, 1):
            data = ["-D", directory]
            tool(*(["initdb"] if port == 1 else ["pg_basebackup", "-R", "-c", "fast"]), "-N", *data)
            options = f"-k {sockets} -p {port} -h '' -c synchronous_standby_names='ANY 1 (*)'"
            tool("pg_ctl", *data, "-o", options, "-l", sockets / "log", "start")
            running.callback(tool, "pg_ctl", *data, "-m", "immediate", "stop")
        tool("psql", "-c", "CREATE TABLE t(id serial PRIMARY KEY, x text)")
        (sockets / "insert").write_text(f"INSERT INTO t(x) VALUES ('{'x' * 100}')")
        run("sync", "-f", *directories, deadline=120)

        def rate(seconds: float, clients: int) -> float:
            options = ["-T", max(1, round(seconds)), "-c", clients]
            said = tool("pgbench", "-n", "-f", sockets / "insert", *options)
            return float(re.findall(r"tps = ([\d.]+)", said)[0])

        yield Postgres(sockets, rate)


def postgres(directory: Path, seconds: float) -> float:
    directory.chmod(0o755)
    with postgres_on([directory.resolve() / name for name in "123"]) as server:
        return server.rate(seconds, 1)
