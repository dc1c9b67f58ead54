"""The writers of ordinary files in a round, and the verdict on what they recorded."""

import json
import sys
import time
from collections import Counter

import file_worker
from checker import files
from checker.operations import Anomaly, read_history

from harness import run
from harness.processes import wait_until


def spec(directory, workload):
    """The directory on the mount has the name of the directory with the histories."""
    return {"workload": workload, "program": "files", "db": directory.name}


def plan(nodes, directory):
    clients = [(node, spec(directory, "files")) for node in nodes]
    ranges = spec(directory, "ranges") | {"origin": time.monotonic(), "lanes": len(nodes)}
    for lane, node in enumerate(nodes):
        clients += [(node, ranges | {"lane": lane}), (node, spec(directory, "flock"))]
    return clients


def load(directory, workload="*"):
    """All operations that the writers of this workload have recorded so far."""
    operations = []
    for path in directory.glob(f"{directory.name}.{workload}.*.jsonl"):
        *_, node, wid, _ = path.name.split(".")
        operations += read_history(path, int(wid), node)
    return operations


def shown(node, directory):
    node.barrier()
    command = [sys.executable, file_worker.__file__, "show", node.mount / directory.name]
    done = run(*command, check=False, deadline=120)
    return {"error": done.stderr} if done.returncode else json.loads(done.stdout)


def judge(directory, nodes, events, seconds):
    """Returns the number of acknowledged operations of each kind, and the anomalies. A node shows a late draft until
    it has published it or put it aside, so the nodes have `seconds` to show the same."""
    seen = {}

    def is_same():
        seen.update({node.name: shown(node, directory) for node in nodes})
        return all(each == seen[nodes[0].name] for each in seen.values())

    anomalies = []
    if not wait_until(is_same, seconds, 0.5):
        anomalies.append(Anomaly("not the same everywhere", "the nodes show different files"))
    operations = load(directory)
    files.end_with_machines(operations, events.times("machine-lost"))
    counts = Counter(op.op["f"] for op in files.acknowledged(operations))
    for kind in ["file", "append", "range", "count"]:
        if not counts[kind]:
            anomalies.append(Anomaly("no progress", f"no {kind} was acknowledged"))
    for name in seen if anomalies else [nodes[0].name]:
        for anomaly in check(operations, seen[name]):
            anomaly.text += f" on {name}"
            anomalies.append(anomaly)
    return counts, anomalies


def check(operations, final):
    def of(kind):
        return [op for op in operations if op.op["f"] == kind]

    if "error" in final:
        return [Anomaly("unreadable", final["error"])]
    return [
        *files.check_files(of("file"), final["files"]),
        *files.check_appends(of("append"), final["log"]),
        *files.check_order(of("append"), final["log"]),
        *files.check_ranges(of("range"), final["ranges"]),
        *files.check_counter(of("count"), final["counter"]),
    ]
