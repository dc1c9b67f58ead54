"""The packages where parts are missing: on a system like Windows, and in an environment without FastAPI."""

import subprocess
import sys
from importlib.metadata import requires

# The standard library and other packages look at the platform when they are imported, so they come first.
LIKE_WINDOWS = """
import asyncio, ctypes, importlib, multiprocessing, os, pkgutil, platform, signal, socket, sqlite3, subprocess, sys
import aiosqlite, django.contrib.admin, django.core.management.commands.migrate, django.test, fastapi, httpcore, httpx
import pydantic, pytest, sqlalchemy.ext.asyncio, sqlalchemy.orm, sysconfig, yaml

sysconfig.get_config_vars()
for module in ("fcntl", "grp", "pwd", "resource", "termios"):
    sys.modules[module] = None
for name in ("O_CLOEXEC", "fork", "geteuid", "getuid", "killpg", "memfd_create", "register_at_fork", "statvfs", "uname"):
    vars(os).pop(name, None)
del signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT, socket.AF_UNIX, ctypes.CDLL
sys.platform = "win32"

from django.conf import settings
from django.core.management import CommandError, call_command
settings.configure(
    INSTALLED_APPS=["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "litefs_django"],
    DATABASES={"default": {"ENGINE": "litefs_django.db.backends.litefs", "NAME": "site/app.db"}},
    MIDDLEWARE=["litefs_django.middleware.LitefsMiddleware"],
    LITEFS={"ENABLED": False}, ROOT_URLCONF="litefs_django.urls", SECRET_KEY="k", ALLOWED_HOSTS=["*"],
)
django.setup()
for package in ("litefs_py", "litefs_django", "litefs_fastapi"):
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        importlib.import_module(found.name)

call_command("migrate", "contenttypes", verbosity=0)
assert django.test.Client().get("/readiness").status_code == 200

import litefs_py
from litefs_fastapi import Litefs
with Litefs(enabled=False).create_engine("site/app.db").connect() as connection:
    assert connection.exec_driver_sql("SELECT count(*) FROM django_migrations").scalar() == 2
litefs_py.connect("plain.db", enabled=False).execute("CREATE TABLE t(a)")

from litefs_py.cluster import Cluster
from litefs_py.testing import why_not
assert "needs Linux" in why_not()
for ask in (
    lambda: Litefs(dev=True).mount,
    lambda: Litefs().create_engine("app.db").connect(),
    lambda: litefs_py.connect("/litefs/app.db"),
    Cluster("cluster").start,
):
    with pytest.raises(litefs_py.LitefsError, match='needs Linux.*"ENABLED": False'):
        ask()
"""
WITHOUT_FASTAPI = """
import sys
sys.modules["fastapi"] = sys.modules["starlette"] = None
from litefs_fastapi import Litefs, LitefsMiddleware, LitefsWsgiMiddleware
from litefs_fastapi.sqlalchemy import create_engine

litefs = Litefs(enabled=False)
LitefsWsgiMiddleware(None, litefs)
with litefs.create_engine("app.db").connect() as connection:
    assert connection.exec_driver_sql("SELECT 1").scalar() == 1
"""


def run(code, folder):
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_without_linux_plain_sqlite_works_and_a_node_is_refused(tmp_path):
    run(LIKE_WINDOWS, tmp_path)


def test_sqlalchemy_and_wsgi_need_no_fastapi(tmp_path):
    run(WITHOUT_FASTAPI, tmp_path)
    always = [line for line in requires("litefs-fastapi") if "extra ==" not in line]
    assert not any(line.startswith("fastapi") for line in always)
