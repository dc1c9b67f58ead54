"""Runs in a guest of direct.py, and executes the commands that arrive on its virtio port. Each request and each answer is
a line of JSON."""

import json
import subprocess
from pathlib import Path

ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"}


def execute(command: str, timeout: float) -> dict:
    """The exit code is None if the command has not ended in time. Its messages go to the console."""
    process = subprocess.Popen(
        ["bash", "-c", command], stdout=subprocess.PIPE, cwd="/tmp", env=ENVIRONMENT
    )
    try:
        output, _ = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        # It is not waited for, because a program that waits for a hung mount does not end.
        process.kill()
        return {"code": None, "output": ""}
    return {"code": process.returncode, "output": output.decode(errors="replace")}


def main() -> None:
    (device,) = Path("/dev").glob("vport*")
    # The port can be opened only once.
    with device.open("r+b", buffering=0) as port:
        requests = open(port.fileno(), closefd=False)
        answers = open(port.fileno(), "w", closefd=False)
        print(json.dumps({"number": 0}), file=answers, flush=True)
        for line in requests:
            request = json.loads(line)
            answer = execute(request["command"], request["timeout"])
            print(json.dumps({"number": request["number"], **answer}), file=answers, flush=True)


if __name__ == "__main__":
    main()
