"""An application that makes files, appends to a log that all share, and notes which of that was acknowledged."""

import json
import os
import signal
import sys
import threading
from collections import Counter
from pathlib import Path


def content(name):
    """Up to some pieces."""
    return name.encode() * (1 + int(name.split("-")[1]) ** 5 % 20_000)


def work(spec):
    stop, folder = threading.Event(), Path(spec["mount"]) / spec["db"]
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    number = 0
    with open(spec["history"], "a", 1) as history:
        while not stop.wait(0.05):
            number += 1
            name = f"{spec['wid']}-{number}"
            try:
                (folder / f"new-{name}").write_bytes(content(name))
                os.rename(folder / f"new-{name}", folder / name)
                with open(folder / "log", "a") as log:
                    log.write(f"{name:15}\n")
            except OSError:
                continue
            print(name, file=history)


def check(folder, *histories):
    """no-lost-ack; and no file is there in part, no line twice."""
    folder = Path(folder)
    acknowledged = {name for path in histories for name in Path(path).read_text().split()}
    files = {path.name: path.read_bytes() for path in folder.glob("[0-9]*")}
    lines = Counter((folder / "log").read_text().split())
    wrong = {
        "lost files": acknowledged - files.keys(),
        "lost lines": acknowledged - lines.keys(),
        "wrong content": {name for name, found in files.items() if found != content(name)},
        "wrong lines": {name for name, count in lines.items() if count > 1 or name not in files},
    }
    assert acknowledged and not any(wrong.values()), wrong
    print(len(acknowledged))


if __name__ == "__main__":
    if sys.argv[1] == "check":
        check(*sys.argv[2:])
    else:
        work(json.loads(sys.argv[1]))
