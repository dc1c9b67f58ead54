"""A program that works with files in its directory. It runs each line of Python that it is sent, and answers with the value
of its last expression, or with the name of the errno."""

import ast
import errno
import hashlib
import json
import os
import stat
import sys
from pathlib import Path

from processes import pause_process


def read(path):
    return Path(path).read_text()


def write(path, content, mode="w"):
    with open(path, mode + "b") as file:
        file.write(content.encode() if isinstance(content, str) else content)


def listing(top=".", times=False):
    """Describes a directory by everything that must be equal between two copies of it."""
    found = {}
    for path in Path(top).rglob("*"):
        shown = path.lstat()
        entry = [shown.st_mode, shown.st_uid, shown.st_gid, times and shown.st_mtime_ns]
        if stat.S_ISREG(shown.st_mode):
            entry += [shown.st_size, hashlib.sha256(path.read_bytes()).hexdigest()]
        elif stat.S_ISLNK(shown.st_mode):
            entry.append(os.readlink(path))
        found[str(path.relative_to(top))] = entry
    return found


def serve():
    names = {"read": read, "write": write, "listing": listing, "pause_process": pause_process}
    exec("import mmap, os, random, shutil, socket, sqlite3; from fcntl import *", names)
    for line in sys.stdin:
        code = ast.parse(json.loads(line)["code"])
        last = code.body.pop().value if isinstance(code.body[-1], ast.Expr) else None
        try:
            exec(ast.unparse(code), names)
            answer = {"value": last and eval(ast.unparse(last), names)}
        except OSError as error:
            answer = {"errno": errno.errorcode[error.errno]}
        print(json.dumps({"rows": answer, "seconds": 0}), flush=True)


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    serve()
