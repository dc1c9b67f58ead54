#!/usr/bin/env python3
"""A cluster of real processes under a nemesis: faults from a seed, clients whose answers are checked.

    run.py --seed 1 --seconds 300 --nodes 3 [--faults kill-daemon,halves]

What it found is in target/torture/RUN: `report.json`, `timeline.svg`, the events, the nodes' logs, and
the histories of the rounds in which something was wrong. The exit code is 1 if anything was.
"""

import os
import random
import shutil
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import driver
import file_faults
import file_judge
import file_worker
import final
import judge
import nemesis
import timeline
import witness_faults
from applications import Applications, database, plan
from disk_faults import STILL, STILL_TABLES
from events import Events
from faults import FAULTS
from report import Report, fault_windows, table
from supervised import SupervisedCluster
from version_faults import EARLIER, left_out
from workloads import WORKLOADS
from write_behind import WriteBehind

from harness import run
from harness.event_stream import Subscriber
from harness.processes import TIMEOUT_FACTOR
from harness.programs import newest_build

# When all faults are over: all nodes serve, and are at one position, within so many seconds.
CONVERGENCE = 30 * TIMEOUT_FACTOR
# A program on one node may choose: each node has its own.
JOURNAL_MODES = ["wal", "wal", "delete", "truncate"]
# Seconds for which a node may refuse to leave WAL mode, because it reads the database itself.
LEAVING_WAL = 2 * TIMEOUT_FACTOR


def settings(seed, nodes):
    """The daemons' settings. Their logs are small and purged often, and even small transactions are staged."""
    rng = random.Random(f"{seed}:settings")
    raft = {
        "log_purge_bytes": rng.choice(["1MiB", "4MiB", "64MiB"]),
        "staged_above": rng.choice(["64KiB", "1MiB"]),
    }
    told = {"raft": raft, "disk": "1500m", "level": "info", "passthrough": "auto"}
    return {**told, "backup": True}


class Run:
    # Whether all nodes have events with ids.
    has_events = True
    subscribers = ()

    def __init__(self, options, directory):
        self.options, self.directory = options, directory
        self.events = Events(directory / "events.jsonl")
        self.settings = settings(options.seed, options.nodes)
        self.settings["passthrough"] = options.passthrough
        if options.write_behind:
            # On a fast machine, that application writes up to 12 MB a second, which the nodes keep for three minutes.
            self.settings["disk"] = "4g"
        nodes = directory / "nodes"
        self.daemons = SupervisedCluster(
            nodes, options.nodes, newest_build(), self.events, self.settings
        )
        if EARLIER:
            self.daemons.nodes[0].program = Path(EARLIER)
        self.applications = Applications(self.events)
        told = {"seed": options.seed, "nodes": options.nodes, "settings": self.settings["raft"]}
        self.report = Report({**told, "left_out": options.left_out})
        self.origin = time.monotonic_ns()
        self.aside = set()

    def say(self, text):
        print(f"{(time.monotonic_ns() - self.origin) / 1e9:7.1f}  {text}", flush=True)

    def problem(self, kind, text):
        self.report.problems.append({"kind": kind, "round": self.report.rounds, "text": text})
        self.say(f"PROBLEM {kind}: {text[:1500]}")

    def all(self):
        """Runs the rounds, and yields for each whether it has passed. What the end finds counts as one more failure."""
        begin = time.monotonic()
        self.begin()
        left = self.options.seconds
        while left > 1 and not driver.stopping.is_set():
            seconds = min(left, self.options.round)
            self.round(seconds)
            left -= seconds
            self.report.seconds = time.monotonic() - begin
            self.write()
        self.end()
        report = self.report
        report.finished = not driver.stopping.is_set()
        self.write()
        print(table(report.gaps, report.stalls))
        failed = {problem["round"] for problem in report.problems}
        yield from (number not in failed for number in {*range(report.rounds), *failed})

    def begin(self):
        self.daemons.make()
        self.daemons.start()
        threading.Thread(target=self.watch_memory, daemon=True).start()
        if not self.daemons.gets_ready(CONVERGENCE):
            raise SystemExit(f"the cluster does not start; see {self.directory}/nodes/*/log")
        if self.daemons.witness:
            witness_faults.add_witness(self.daemons)
        if self.has_events:
            # One stays with each node through all its faults, and one moves from node to node.
            nodes = self.daemons.nodes
            self.subscribers = [Subscriber([node]) for node in nodes]
            self.subscribers.append(Subscriber(nodes, seconds_per_node=1))

    def end(self):
        for subscriber in self.subscribers:
            subscriber.close()
        self.daemons.stop()
        if self.daemons.witness:
            self.daemons.witness.stop()
        for event in self.events.of("hung-at-stop"):
            self.problem("hung at its stop", str(event))
        self.scan_logs()

    def watch_memory(self):
        while not self.daemons.over.wait(1):
            for node in self.daemons.nodes:
                self.report.see_memory(node.name, *node.memory())

    # One round: databases of its own, faults, healing, verdict

    def round(self, seconds):
        number = self.report.rounds
        seed = f"{self.options.seed}:{number}"
        clients = plan(self.daemons.nodes, random.Random(f"{seed}:clients"))
        for _, spec in clients:
            spec["savepoints"] = not self.options.no_savepoints
        names = sorted({database(spec) for _, spec in clients})
        kinds = {database(spec): spec["workload"] for _, spec in clients}
        self.create(names, kinds)
        self.leave_wal(names, random.Random(f"{seed}:journals"))
        names = sorted([*names, STILL])
        directory = self.directory / f"round-{number}"
        run("mkdir", self.daemons.nodes[0].mount / directory.name)
        clients += file_judge.plan(self.daemons.nodes, directory)
        uploads = f"{directory.name}/{file_worker.UPLOADS}"
        restores_directory = self.settings["backup"]
        if restores_directory:
            final.shell(self.daemons.nodes[0], uploads, "CREATE TABLE uploads(name);", mode="rwc")
        behind = WriteBehind(self.daemons.nodes, directory) if self.options.write_behind else None
        if behind and not behind.start(CONVERGENCE):
            self.problem("no progress", "the application with write-behind does not start")
        begin, began = time.monotonic_ns(), time.time()
        self.applications.start(directory, clients, seed)
        world = nemesis.World(self.daemons, self.applications, self.events)
        whole = nemesis.torment(
            world,
            seed,
            seconds,
            self.options.faults,
            driver.stopping.is_set,
            self.options.faults_min,
            self.options.first,
        )
        # If a node did not come back, no further round is run.
        if not whole:
            driver.stopping.set()
        times = [began + (time.time() - began) * quarter / 4 for quarter in (1, 2, 3, 4)]
        databases = self.heal(behind)
        if behind:
            for name in behind.databases:
                databases.pop(name, None)
            summary, problems = behind.judge()
            self.say(f"with write-behind: {summary}")
            for text in problems:
                self.problem("no prefix of its history", text)
        if restores_directory and databases.pop(uploads, None):
            for text in final.restored_directory(self.daemons, directory.name, times):
                self.problem("not what the backup has", text)
        elif restores_directory:
            self.problem("databases", f"{uploads} is gone")
        if set(databases) != set(names):
            self.problem("databases", f"there are {sorted(databases)}, not {names}")
        self.verdict(directory, databases, begin)

    def heal(self, behind=None):
        """Waits after the faults until all nodes serve, the clients have ended, and all nodes are equal. Returns the
        databases."""
        healed = time.monotonic()
        if self.daemons.gets_ready(CONVERGENCE):
            self.report.recoveries.append(time.monotonic() - healed)
        else:
            states = {node.name: node.ask("/cluster") for node in self.daemons.nodes}
            self.problem("not ready", f"{CONVERGENCE} s after the last fault: {states}")
        time.sleep(0.5)
        for hung in self.applications.stop():
            self.problem("hung client", hung)
        if behind and not behind.stop(CONVERGENCE):
            self.problem("hung client", "the application with write-behind cannot be removed")
        stopped = time.monotonic()
        databases, problems = final.compare(self.daemons, CONVERGENCE)
        self.report.convergences.append(time.monotonic() - stopped)
        for text in problems:
            self.problem("not the same everywhere", text)
        for subscriber in self.subscribers if not problems else ():
            for text in subscriber.problems(databases, CONVERGENCE):
                self.problem("events", f"from {subscriber.nodes}: {text}")
            self.say(f"{len(subscriber.events)} events from {subscriber.nodes}")
            subscriber.events.clear()
        if self.settings["backup"] and not problems:
            for text in final.restored(self.daemons, databases):
                self.problem("not what the backup has", text)
        return databases

    def verdict(self, directory, databases, begin):
        before = len(self.report.problems)
        self.look_at_files(directory)
        tally, found = judge.judge(directory, self.daemons, databases, self.events)
        for name, anomalies in found.items():
            for anomaly in anomalies:
                self.problem(anomaly.kind, f"{name}: {anomaly}")
        for error, count in judge.strange_errors(tally).items():
            self.problem("strange error", f"{count} times: {error}")
        longest, dead = judge.longest_wait(tally.slow), judge.longest_wait(tally.dead_slow)
        self.report.longest = max(self.report.longest, longest)
        self.report.longest_dead = max(self.report.longest_dead, dead)
        for seconds, what in (longest, dead):
            if seconds > judge.LONGEST:
                self.problem("slow answer", f"{seconds:.1f} s: {what}")
        self.look_at_events(begin)
        self.look_aside()
        windows = fault_windows(self.events, begin, time.monotonic_ns())
        self.report.add_round(tally, windows, self.origin)
        totals = self.report.totals
        self.say(
            f"round {self.report.rounds}: {len(windows)} faults, {tally.ok} acknowledged, "
            f"{tally.unknown} unknown, {tally.fail} refused, {tally.reads} reads; in all "
            f"{totals['acknowledged']} acknowledged, {self.report.faults.total()} faults, "
            f"{len(self.report.problems)} problems"
        )
        if len(self.report.problems) == before and not self.options.keep:
            shutil.rmtree(directory)

    def look_at_files(self, directory):
        nodes = self.daemons.nodes
        counts, anomalies = file_judge.judge(directory, nodes, self.events, CONVERGENCE)
        for anomaly in anomalies:
            self.problem(anomaly.kind, f"files: {anomaly}")
        self.say(f"acknowledged to the writers of files: {dict(counts)}")

    def look_at_events(self, begin):
        for event in self.events.of("end", since=begin):
            if event["wanted"] and not event["allowed"]:
                log = "\n".join([*event["errors"], "The end of its log:", *event["log"]])
                self.problem("a node ended", f"{event['node']} with {event['code']}:\n{log}")
        for event in self.events.of("not-ready", since=begin):
            states = "\n".join(f"{node}: {state}" for node, state in event["states"].items())
            self.problem("no recovery", f"after {event['after']}:\n{states}")
        for event in self.events.of(
            "client-ended", "fault-failed", "hung-switchover", "hung-visitor", since=begin
        ):
            self.problem(event["what"], str(event))
        for event in self.events.of("not-written-back", since=begin):
            self.problem("not written back", event["text"])
        for event in self.events.of("ready", since=begin):
            self.report.recoveries.append(event["seconds"])

    def create(self, names, kinds):
        """Fresh databases, of the same names as in the round before."""
        if not self.daemons.gets_ready(CONVERGENCE):
            self.problem("not ready", "before a round")
        node = self.daemons.leading() or self.daemons.nodes[0]
        there = node.positions() or {}
        for name in sorted(there):
            run("rm", "-f", node.mount / name, deadline=60)
        for name in names:
            script = ";\n".join(["BEGIN IMMEDIATE", *WORKLOADS[kinds[name]].TABLES, "COMMIT"])
            final.shell(node, name, script + ";", mode="rwc")
        final.shell(node, STILL, ";\n".join(STILL_TABLES) + ";", mode="rwc")
        if self.daemons.settled(CONVERGENCE) is None:
            self.problem("not the same everywhere", "after the databases were made")

    def leave_wal(self, names, chance):
        """Some databases have a rollback journal on one of the nodes."""
        for name in names:
            node, mode = chance.choice(self.daemons.nodes), chance.choice(JOURNAL_MODES)
            if mode != "wal":
                self.set_journal_mode(node, name, mode)

    def set_journal_mode(self, node, name, mode):
        """SQLite does not use the busy timeout here, so the statement is repeated (docs/reference/databases.md)."""
        end = time.monotonic() + LEAVING_WAL
        while True:
            try:
                final.shell(node, name, f"PRAGMA journal_mode = {mode};")
                return
            except final.Unreadable as error:
                if "database is locked" not in str(error) or time.monotonic() > end:
                    raise
                self.say(f"journal_mode is repeated: {error}")
            time.sleep(0.2)

    def look_aside(self):
        """Nothing may be set aside (nothing-discarded). The faults that damage files or remove members have already
        removed what they caused."""
        for node in self.daemons.nodes:
            for path in sorted((node.data / "aside").glob("*")):
                if (node.name, path.name) not in self.aside:
                    self.aside.add((node.name, path.name))
                    self.problem("set aside", f"{node}: {path.name}")

    def scan_logs(self):
        for node in self.daemons.everybody:
            if node.process is None:
                continue
            for line in node.log().splitlines():
                if "panicked" in line:
                    self.problem("panic", f"{node}: {line}")
                elif " ERROR " in line and len(self.report.notices) < 200:
                    self.report.notices.append(f"{node}: {line[:400]}")

    def write(self):
        self.report.write(self.directory / "report.json")
        told = self.options
        title = f"seed {told.seed}, {told.nodes} nodes, {self.report.faults.total()} faults"
        (self.directory / "timeline.svg").write_text(timeline.draw(self.report, title))


def parse():
    parser = driver.parser("A cluster under a nemesis.")
    parser.add_argument("--seconds", type=float, default=100, help="of faults, all rounds together")
    parser.add_argument("--round", type=float, default=100, help="seconds of one round")
    parser.add_argument("--nodes", type=int, choices=(2, 3, 5), default=3, help="2: and a witness")
    parser.add_argument("--faults", default="", help=f"of {', '.join(FAULTS)}")
    parser.add_argument(
        "--faults-min", type=int, default=0, help="of a round, however long they take"
    )
    parser.add_argument("--first", default="", help="faults with which each round begins")
    parser.add_argument("--without", default="", help="faults that are left out")
    parser.add_argument(
        "--write-behind", action="store_true", help="also run an application that has it"
    )
    parser.add_argument("--keep", action="store_true", help="the histories of good rounds too")
    parser.add_argument("--passthrough", choices=("auto", "off"), default="auto")
    parser.add_argument("--no-savepoints", action="store_true", help="see workloads.Orders")
    options = parser.parse_args()
    named = [name for name in options.faults.split(",") if name]
    without = [name for name in options.without.split(",") if name]
    first = [name for name in options.first.split(",") if name]
    if unknown := set(named + without + first) - set(FAULTS):
        parser.error(f"no such faults: {', '.join(unknown)}")
    picked = named or [
        name for name in FAULTS if options.nodes == 2 or name not in witness_faults.NAMES
    ]
    impossible = left_out()
    options.left_out = {name: why for name, why in impossible.items() if name in picked + first}
    options.first = [name for name in first if name not in impossible]
    options.faults = [name for name in picked if name not in [*without, *options.left_out]]
    return options


def torment(options, directory):
    for what, why in options.left_out.items():
        print(f"left out: {what}: {why}")
    os.environ["LITEFS_PY_DEV_LEASE_MS"] = str(file_faults.LEASE_MS)
    torture = Run(options, directory)
    yield from torture.all()
    print(f"longest wait of a client {torture.report.longest[0]:.1f} s")


if __name__ == "__main__":
    chosen = parse()
    sys.exit(driver.main(f"{chosen.nodes}-nodes", chosen, torment))
