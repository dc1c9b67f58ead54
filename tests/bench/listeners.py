"""What listeners of events cost a writer."""

import os
from contextlib import ExitStack

from common import DB, Bench, work
from peers import stop

from harness import spawn
from harness.event_stream import Receiver

STREAMS_PER_NODE = 3


def events(bench: Bench) -> None:
    _, leader, _ = bench.databases()
    nodes, seconds = bench.cluster.nodes, bench.options.seconds
    rates: dict[str, list[float]] = {"none": [], "streams": [], "webhook": []}
    for _ in range(bench.options.runs):
        rates["none"].append(work("writes", leader, seconds, "FULL"))
        with ExitStack() as running:
            for node in nodes * STREAMS_PER_NODE:
                running.callback(stop, spawn("curl", "-sN", f"{node.api}/events", log=os.devnull))
            rates["streams"].append(work("writes", leader, seconds, "FULL"))
        with Receiver(nodes, databases=[DB]):
            rates["webhook"].append(work("writes", leader, seconds, "FULL"))
    streams = f"{len(nodes) * STREAMS_PER_NODE} streams of events"
    for name, what in (("streams", streams), ("webhook", "a webhook")):
        bench.note(
            f"small transactions, with {what}", "/s", rates[name], rates["none"], beside="without"
        )
