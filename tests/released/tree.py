"""Prints the directories, files and links below a directory as JSON, with their modes, owners and contents.

tree.py DIRECTORY

Of a database it prints only the mode and the owner; contents.py reads its rows.
"""

import hashlib
import json
import os
import stat
import sys
from pathlib import Path

# What the mount itself shows beside the databases.
OF_THE_MOUNT = (".lag", ".primary", ".db-wal", ".db-shm", ".db-journal", ".db-pos")


def describe(path):
    status = path.lstat()
    facts = [stat.filemode(status.st_mode), status.st_uid, status.st_gid]
    if path.is_symlink():
        facts.append(os.readlink(path))
    elif path.is_file() and path.suffix != ".db":
        facts += [status.st_size, status.st_mtime_ns, hashlib.sha256(path.read_bytes()).hexdigest()]
    return facts


if __name__ == "__main__":
    top = Path(sys.argv[1])
    paths = [path for path in sorted(top.rglob("*")) if not path.name.endswith(OF_THE_MOUNT)]
    print(json.dumps({str(path.relative_to(top)): describe(path) for path in paths}))
