"""How long `app add` takes a service with 20,000 files and 1 GB down. It runs the scenario `add_downtime` of vm-tests with a
package of the measured program. The disks of those machines are in memory."""

import json
import os
import re
import subprocess
import sys

from common import Bench, Skipped
from table import Reach

from harness import ROOT

SCENARIO = "add_downtime"
# Beyond the application's own stop and start.
DOWNTIME_SECONDS_MAX = 10


def adding(bench: Bench) -> None:
    environment = os.environ | {
        "LITEFS_PY_DYNAMIC": str(bench.options.program),
        "LITEFS_PY_PACKAGES": str(bench.directory / "packages"),
        "LITEFS_PY_PACKED": "1",
    }

    def output_of(*command: str) -> str:
        options = {"cwd": ROOT, "env": environment, "text": True}
        return subprocess.check_output(command, **options)

    output_of(sys.executable, "images/packaging/deb.py")
    output_of(sys.executable, "vm-tests/run", SCENARIO, "--prepare")
    told = output_of("tests/scripts/isolated", sys.executable, "vm-tests/run", SCENARIO)
    if skipped := re.search(r"^SKIPPED .*?: (.+)", told, re.MULTILINE):
        raise Skipped(skipped[1])
    log = (ROOT / "target/vm-tests/logs" / SCENARIO / "scenario.log").read_text()
    seconds = json.loads(log.partition("figures: ")[2].splitlines()[0])
    bench.note(
        "app add of 20,000 files with 1 GB: downtime",
        "s",
        [seconds["downtime"]],
        [seconds["restart"]],
        Reach(most=DOWNTIME_SECONDS_MAX + seconds["restart"]),
        beside="for a restart",
    )
    bench.note("app add of 20,000 files with 1 GB: the whole command", "s", [seconds["command"]])
