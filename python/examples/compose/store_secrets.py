"""Stores the cluster's secret, which only root can read, and derives Django's key from it."""

import hashlib
import os
import secrets
import shutil
from pathlib import Path

CLUSTER, DJANGO = Path("/secrets/cluster"), Path("/secrets/django")


def store(path, text, owner):
    new = path.with_suffix(".new")
    with new.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    shutil.chown(new, owner)
    new.replace(path)


os.umask(0o077)
secret = os.environ["SECRET"] or (
    CLUSTER.read_text() if CLUSTER.exists() else secrets.token_hex(32)
)
store(CLUSTER, secret, "root")
store(DJANGO, hashlib.pbkdf2_hmac("sha256", secret.encode(), b"django", 600_000).hex(), "www-data")
