"""What the benchmark does through the Python package and the page. It runs in python/.venv, and prints seconds as JSON.

interface_work.py API MOUNT DATABASE
"""

import json
import shutil
import sys
import time
from collections.abc import Callable
from statistics import median

import litefs_py
from playwright.sync_api import sync_playwright

RUNS = 5


def seconds(work: Callable[[], object]) -> float:
    times = []
    for _ in range(RUNS):
        began = time.monotonic()
        work()
        times.append(time.monotonic() - began)
    return median(times)


def package(api: str, mount_path: str, database: str) -> dict[str, float]:
    client, mount = litefs_py.Client(api), litefs_py.Mount(mount_path, api)
    calls = {
        "Client.status()": client.status,
        "Client.databases()": client.databases,
        "Client.applications()": client.applications,
        "Client.position(NAME)": lambda: client.position(database),
        "Client.wait(TOKEN)": lambda: client.wait(client.token(database)),
        "Mount.wait(TOKEN)": lambda: mount.wait(mount.token(database)),
        "connect(PATH)": lambda: litefs_py.connect(mount.file(database)).close(),
    }
    return {f"Python: {what}": seconds(call) for what, call in calls.items()}


def page(api: str) -> dict[str, float]:
    if not (program := shutil.which("chromium")):
        return {}
    with sync_playwright() as play:
        tab = play.chromium.launch(executable_path=program).new_page()

        def load() -> None:
            tab.goto(f"{api}/ui")
            tab.wait_for_selector("#databases td")

        return {
            "the page: loading": seconds(load),
            "the page: a refresh": seconds(lambda: tab.evaluate("refresh()")),
        }


if __name__ == "__main__":
    print(json.dumps(package(*sys.argv[1:]) | page(sys.argv[1])))
