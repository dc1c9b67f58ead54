"""What is there at the end: the same on all nodes, whole, and what it is.

By the sqlite3 shell, in processes of their own: this one never touches a mount.
"""

import hashlib
import json
import shutil
import subprocess
import time

import file_worker

from harness import run

# The timeout for reading one database, in seconds.
LONGEST = 60

# Seconds. A daemon that could not write the backup tries again every 30 s at the latest.
BACKED_UP = 90


class Unreadable(Exception):
    """A database that cannot be looked at."""


def shell(node, name, *commands, mode="rw"):
    """What the shell prints, as bytes."""
    database = f"file:{node.mount / name}?mode={mode}"
    command = ["sqlite3", "-batch", "-bail", "-cmd", ".timeout 10000", database, *commands]
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=LONGEST
        )
    except subprocess.TimeoutExpired:
        raise Unreadable(f"{name} on {node}: no answer in {LONGEST} s") from None
    if done.returncode:
        raise Unreadable(f"{name} on {node}: {done.stderr.decode().strip()}")
    return done.stdout


def content(node, name):
    """(integrity, hash of all that a reader sees)."""
    checked = shell(node, name, "PRAGMA integrity_check").decode().strip()
    return checked, hashlib.sha256(shell(node, name, ".dump")).hexdigest()


def log_rows(node, name):
    text = shell(node, name, "SELECT seq, who, n, a, b, c FROM log ORDER BY seq").decode()
    return [tuple(int(part) if part else None for part in line.split("|")) for line in text.split()]


def lists(node, name):
    text = shell(node, name, "SELECT k, v FROM lists").decode()
    pairs = (line.split("|") for line in text.split())
    return {int(key): [int(part) for part in content.split(",")] for key, content in pairs}


def restored(daemons, databases):
    """Returns a problem for each restored backup that differs from the cluster, or is not available in time."""
    node, problems = daemons.nodes[0], []
    for name, position in databases.items():
        file, end = daemons.backup.parent / "restored.db", time.monotonic() + BACKED_UP
        command = [daemons.program, "restore", name, file, "--force", "--json"]
        command += ["--from", f"file://{daemons.backup}"]
        while True:
            done = run(*command, check=False, deadline=LONGEST)
            found = json.loads(done.stdout)["position"] if done.returncode == 0 else done.stderr
            if found == str(position) or time.monotonic() > end:
                break
            time.sleep(0.2)
        if found != str(position):
            problems.append(f"{name} is at {position}; restored: {found}")
            continue
        dump = subprocess.run(["sqlite3", file, ".dump"], capture_output=True, timeout=LONGEST)
        if hashlib.sha256(dump.stdout).hexdigest() != content(node, name)[1]:
            problems.append(f"{name} at {position} has another content when it is restored")
    return problems


def restored_directory(daemons, name, times):
    """Problems: at one of these times the backup of a directory has a row without its file, or a file that is not whole."""
    copy, problems, rows = daemons.backup.parent / "restored-folder", [], []
    run(daemons.program, "backup", "now", "--config", daemons.nodes[0].config, deadline=BACKED_UP)
    for at in [*(f"@{seconds:.3f}" for seconds in times), "now"]:
        shutil.rmtree(copy, ignore_errors=True)
        command = [daemons.program, "restore", name, copy, "--at", at, "--json"]
        done = run(*command, "--from", f"file://{daemons.backup}", check=False, deadline=LONGEST)
        # A fault may have kept the backup from getting the directory until then.
        if at != "now" and not (copy / file_worker.UPLOADS).exists() and done.returncode in (0, 66):
            continue
        if done.returncode or json.loads(done.stdout)["index"] is None:
            problems.append(f"{name} at {at}: {done.stdout}{done.stderr}")
            continue
        # It is an empty file until its table is made.
        query = ["sqlite3", copy / file_worker.UPLOADS, "SELECT * FROM uploads"]
        rows = run(*query, check=at == "now").stdout.split()
        whole = {
            file.name
            for file in copy.glob("[0-9]*")
            if file.read_bytes() == file_worker.content(file.name)
        }
        if missing := sorted(set(rows) - whole):
            problems.append(f"{name} at {at} has rows without their files: {missing[:5]}")
        if at == "now":
            listed = run("ls", daemons.nodes[0].mount / name, deadline=LONGEST).stdout.split()
            if lacking := sorted({file for file in listed if file[0].isdigit()} - whole):
                problems.append(f"the backup of {name} lacks files: {lacking[:5]}")
    shutil.rmtree(copy, ignore_errors=True)
    return problems + [f"{name} has no row in the end"] * (not rows)


def compare(daemons, seconds):
    """Returns the position of each database, and a problem for everything on which the nodes do not agree in time."""
    problems = []
    for _ in range(5):
        before = daemons.settled(seconds)
        if before is None:
            found = {node.name: node.positions() for node in daemons.nodes}
            return {}, [f"the nodes do not come to one position in {seconds} s: {found}"]
        problems = []
        for name in before:
            try:
                seen = {node.name: content(node, name) for node in daemons.nodes}
            except Unreadable as error:
                problems.append(str(error))
                continue
            problems += [
                f"{name} on {node}: integrity_check says {checked[:500]}"
                for node, (checked, _) in seen.items()
                if checked != "ok"
            ]
            if len({digest for _, digest in seen.values()}) > 1:
                problems.append(f"{name} differs: {seen}")
        # The last transaction of a client whose COMMIT had an open outcome may have come meanwhile.
        if daemons.settled(seconds) == before:
            return before, problems
    return before, [*problems, "the positions go on changing without anybody writing"]
